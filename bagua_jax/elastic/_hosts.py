"""Manage one host's processes and state copies: run orders, and report events.

Orders and events are JSON, so the supervisor treats its own host and others alike.
"""

import contextlib
import json
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bagua_jax._internal.system.children import kill_group
from bagua_jax.elastic import _copy_files

LINE = "BAGUA_JAX_ELASTIC"
"""Environment variable of a worker: socket to the launcher, and folder of copies."""
ERRORS = "errors.log"
"""File next to the logs, with the traceback of each error that ended a world."""
Message = dict[str, Any]
_LOG_NOISE = re.compile(r"\[Gloo\]|connected peer ranks|coordination_service\w*\.cc")
_MAX_OUTPUT_BYTES = 2**16  # bytes of a log in one event
_TAIL_LINES = 40  # last lines of a log that are shown after a failure


@dataclass
class _Process:
    popen: subprocess.Popen
    line: socket.socket
    log: Path
    shown: int | None = None  # log bytes shown so far; None unless it has rank 0
    seat: int | None = None  # index of its GPUs, while it is a member
    received: bytes = field(default=b"", repr=False)
    unsent: bytes = field(default=b"", repr=False)

    def exchange(self) -> list[Message]:
        """Send and receive without blocking; return the new messages."""
        with contextlib.suppress(OSError):
            if self.unsent:
                self.unsent = self.unsent[self.line.send(self.unsent) :]
        with contextlib.suppress(OSError):
            while chunk := self.line.recv(65536):
                self.received += chunk
        *lines, self.received = self.received.split(b"\n")
        return [json.loads(line) for line in lines]

    def output(self) -> str:
        """Return the new, complete lines of the process's log."""
        if self.shown is None:
            return ""
        with open(self.log, "rb") as file:
            file.seek(self.shown)
            text = file.read(_MAX_OUTPUT_BYTES)
        if len(text) < _MAX_OUTPUT_BYTES and self.popen.returncode is None:
            text = text[: text.rfind(b"\n") + 1]
        self.shown += len(text)
        return text.decode(errors="replace")

    def kill(self) -> None:
        """Kill the process and its children."""
        kill_group(self.popen.pid)


class Host:
    """Starts, kills and listens to the workers of this host.

    Args:
        words: command line that starts a worker.
        logs: existing folder for a log of each worker.
        env: environment of the workers.
        seats: for each worker that can train here, the variables that select its GPUs.
    """

    def __init__(
        self,
        words: Sequence[str],
        logs: Path,
        env: Mapping[str, str],
        seats: Sequence[Mapping[str, str]] = (),
    ):
        self.seats = seats
        self._command, self._log_folder, self._env = words, logs, env
        self._folder = _copy_files.make_folder()
        self._processes: dict[int, _Process] = {}
        self._reported_files: list[str] = []
        self._pending_events: list[Message] = []

    @property
    def workers(self) -> list[int]:
        """The workers whose end has not been reported."""
        return list(self._processes)

    def obey(self, order: Message) -> None:
        """Carry out ``start``, ``kill``, ``signal`` or ``tell`` for one ``worker``."""
        process = self._processes.get(order["worker"])
        if "start" in order:
            self._start_worker(order["worker"])
        elif process and "kill" in order:
            process.kill()
        elif process and "signal" in order:
            process.popen.send_signal(order["signal"])
        elif process:
            told = order["tell"]
            if "world" in told and self.seats:
                told = told | {"env": self._take_seat(process, told["members"])}
            process.unsent += json.dumps(told).encode() + b"\n"
            if told.get("rank"):
                process.shown = None
            elif "rank" in told and process.shown is None:
                process.shown = process.log.stat().st_size if told["world"] > 1 else 0

    def events(self) -> list[Message]:
        """Return new events: ``pid``, ``said``, ``output``, ``status``, ``files``."""
        events, self._pending_events = self._pending_events, []
        for name, process in [*self._processes.items()]:
            status = process.popen.poll()
            for said in process.exchange():
                if text := said.pop("traceback", ""):
                    self._log_error(name, text)
                events.append({"worker": name, "said": said})
            while text := process.output():
                events.append({"output": "".join(_filter_log(text))})
            if status is not None:
                del self._processes[name]
                process.kill()
                process.line.close()
                end = {"worker": name, "status": status, "log": str(process.log)}
                unseen = status > 0 and process.shown is None
                events.append(end | {"tail": _log_tail(process.log) if unseen else ""})
        # Report files last, so that all copies of a worker that has left are included.
        files = sorted(file.path.name for file in _copy_files.files(self._folder))
        if files != self._reported_files:
            self._reported_files = files
            events.append({"files": files})
        return events

    def close(self) -> None:
        """Kill all workers, and delete the copies."""
        for process in self._processes.values():
            process.kill()
        for process in self._processes.values():
            process.popen.wait()
            process.line.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _take_seat(
        self, process: _Process, members: list[Message]
    ) -> Mapping[str, str]:
        """Let a survivor keep its GPUs, and give a newcomer free ones."""
        names = {member["worker"] for member in members}
        for name in self._processes.keys() - names:
            self._processes[name].seat = None
        if process.seat is None:
            taken = {each.seat for each in self._processes.values()}
            process.seat = next(k for k in range(len(self.seats)) if k not in taken)
        return self.seats[process.seat]

    def _log_error(self, name: int, text: str) -> None:
        when = time.strftime("%Y-%m-%d %H:%M:%S")
        with contextlib.suppress(OSError), open(self._log_folder / ERRORS, "ab") as log:
            log.write(f"{when} worker {name}:\n{text}\n".encode(errors="replace"))

    def _start_worker(self, name: int) -> None:
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        log = self._log_folder / f"{name}.log"
        with theirs, open(log, "wb") as file:
            popen = subprocess.Popen(
                self._command,
                env={**self._env, LINE: f"{theirs.fileno()} {self._folder}"},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                pass_fds=(theirs.fileno(),),
                process_group=0,  # Ctrl-C reaches only the launcher
            )
        self._processes[name] = _Process(popen, ours, log)
        self._pending_events.append({"worker": name, "pid": popen.pid})


def _filter_log(text: str) -> list[str]:
    return [line for line in text.splitlines(True) if not _LOG_NOISE.search(line)]


def _log_tail(log: Path) -> str:
    with open(log, "rb") as file:
        file.seek(max(0, log.stat().st_size - _MAX_OUTPUT_BYTES))
        return "".join(_filter_log(file.read().decode(errors="replace"))[-_TAIL_LINES:])
