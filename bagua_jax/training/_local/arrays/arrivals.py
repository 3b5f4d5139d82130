"""Let a program on CPUs wait for an array of another backend, in a thread of XLA.

JAX runs a CPU program with a Python callback in the caller's thread. So this is a
handler of XLA's foreign function interface, whose binary form is stable: the structs
below are the beginnings of those in ``xla/ffi/api/c_api.h``.
"""

import ctypes
import functools
import itertools
import traceback
from ctypes import POINTER, c_int, c_int64, c_size_t, c_void_p
from typing import Any

import jax
import numpy as np

_TARGET = "bagua_jax_arrival"
_VERSION = 0, 3  # of the interface, as in jax 0.10
_tickets = itertools.count()
_under_way: dict[int, Any] = {}  # by ticket


def announce(array: Any) -> np.ndarray:
    """Return a ticket, int32 [1], for which :func:`take` gives this array once."""
    _under_way[ticket := next(_tickets) % 2**31] = array
    return np.array([ticket], np.int32)


def take(ticket: jax.Array, like: jax.ShapeDtypeStruct) -> jax.Array:
    """In a program on CPUs, wait for the array of a ticket.

    If that array has failed, the error is printed, and its floats are NaN.
    """
    _register()
    return jax.ffi.ffi_call(_TARGET, like)(ticket)  # pyright: ignore


def _struct(*fields: tuple[str, Any]) -> Any:
    return type("Struct", (ctypes.Structure,), {"_fields_": fields})


_HEAD = ("struct_size", c_size_t), ("extension", c_void_p)
_Buffer = _struct(*_HEAD, ("dtype", c_int), ("data", c_void_p))
_Buffers = _struct(
    *_HEAD, ("size", c_int64), ("types", c_void_p), ("items", POINTER(POINTER(_Buffer)))
)
_Frame = _struct(
    *_HEAD,
    *(("api", c_void_p), ("context", c_void_p), ("stage", c_int)),
    *(("args", _Buffers), ("results", _Buffers)),
)
_Version = _struct(*_HEAD, ("major", c_int), ("minor", c_int))
_Metadata = _struct(_HEAD[0], ("version", _Version), ("traits", ctypes.c_uint32))
_Extension = _struct(
    _HEAD[0], ("type", c_int), ("next", c_void_p), ("metadata", POINTER(_Metadata))
)
_METADATA = 1  # the type of the extension with which XLA asks for a handler's version


@ctypes.CFUNCTYPE(c_void_p, POINTER(_Frame))
def _handle(pointer: Any) -> None:
    frame = pointer.contents
    extension = frame.extension and _Extension.from_address(frame.extension)
    if extension and extension.type == _METADATA:
        metadata = extension.metadata.contents
        metadata.version.major, metadata.version.minor, metadata.traits = *_VERSION, 0
        return
    ticket = ctypes.c_int32.from_address(frame.args.items[0].contents.data).value
    array, result = _under_way.pop(ticket), frame.results.items[0].contents.data
    try:
        with jax.transfer_guard("allow"):
            values = np.ascontiguousarray(array)
        ctypes.memmove(result, values.ctypes.data, values.nbytes)
    except Exception:  # the steps of the failed device raise it too
        traceback.print_exc()
        ctypes.memset(result, 0xFF, array.nbytes)


@functools.cache
def _register() -> None:
    jax.ffi.register_ffi_target(_TARGET, jax.ffi.pycapsule(_handle), platform="cpu")
