"""Choose the address of the collectives on CPUs."""

import functools


def listen_on(address: str) -> None:
    """Make the collectives on CPUs listen on an address of this host.

    By default gloo uses the address to which the host's name resolves. JAX creates the
    collectives without an address.
    """
    from jax._src.lib import _jax  # pyright: ignore[reportPrivateImportUsage]

    make = _jax.make_gloo_tcp_collectives
    while isinstance(make, functools.partial):
        make = make.func
    _jax.make_gloo_tcp_collectives = functools.partial(make, hostname=address)
