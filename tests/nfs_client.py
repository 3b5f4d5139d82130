"""A model of a host that sees a folder through NFS, with caches that never expire.

As in nfs(5) with ``lookupcache=all``, a missing name stays missing, and the name of a
folder leads to that folder even after another host has moved or deleted it. Opening or
changing a folder makes the host forget its names. Each thread is a host.
"""

import builtins
import errno
import io
import os
import threading

_open = os.open


class _Host(threading.local):
    def __init__(self, top):
        self.top = top
        self.names = {}  # by folder and name: a folder's descriptor, or None if missing

    def resolve(self, path):
        """Return the place on the server that this host takes a path for."""
        if not path.startswith(self.top + "/"):
            return path
        parent, name = os.path.split(path)
        parent = self.resolve(parent)
        known = self.names.setdefault(parent, {})
        if name not in known:
            try:
                known[name] = _open(f"{parent}/{name}", os.O_DIRECTORY)
            except FileNotFoundError:
                known[name] = None
            except NotADirectoryError:
                return f"{parent}/{name}"
        if known[name] is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return os.readlink(f"/proc/self/fd/{known[name]}")

    def forget(self, folder):
        for descriptor in filter(None, self.names.pop(folder, {}).values()):
            os.close(descriptor)

    def call(self, function, kind, path, *args, **options):
        if isinstance(path, int) or options.get("dir_fd") is not None:
            return function(path, *args, **options)
        whole = os.path.abspath(os.fsdecode(path))
        parent, name = os.path.split(whole)
        if kind == "create":
            place = os.path.join(self.resolve(parent), name)
        else:
            place = self.resolve(whole)
        result = function(path if place == whole else place, *args, **options)
        if kind != "look":
            self.forget(place if kind == "open" else os.path.dirname(place))
        return result


def mount(top, replace=setattr):
    """Send Python's file operations below ``top`` through the caches."""
    host = _Host(os.path.realpath(top))

    def wrap(module, name, kind):
        function = getattr(module, name)

        def cached(path=".", *args, **options):
            chosen = kind(*args, **options) if callable(kind) else kind
            return host.call(function, chosen, path, *args, **options)

        replace(module, name, cached)

    def wrap_move(name):
        function = getattr(os, name)

        def cached(source, target):
            def move(place):
                host.call(function, "remove", source, place)

            host.call(move, "create", target)

        replace(os, name, cached)

    kinds = {"stat": "look", "lstat": "look", "scandir": "open", "listdir": "open"}
    kinds |= {"mkdir": "create", "unlink": "remove", "rmdir": "remove"}
    for name, kind in kinds.items():
        wrap(os, name, kind)
    wrap(os, "open", lambda flags, *_, **__: "create" if flags & os.O_CREAT else "open")
    for module in builtins, io:
        wrap(
            module,
            "open",
            lambda mode="r", *_, **__: "open" if "r" in mode else "create",
        )
    for name in "rename", "replace", "link":
        wrap_move(name)
