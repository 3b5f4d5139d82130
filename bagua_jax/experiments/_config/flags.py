"""Read the flags that describe a model and a cluster, alike in all commands."""

import re
from typing import NamedTuple

from bagua_jax.experiments.config.messages import ConfigError, quote

_SUFFIXES = {"": 1, "k": 1e3, "m": 1e6, "b": 1e9, "g": 1e9, "t": 1e12}


class Nodes(NamedTuple):
    """The value of ``--cluster``."""

    count: int
    size: int  # workers per node
    gpu: str  # empty if none is named

    def __str__(self) -> str:
        """Return the cluster as ``planning.Cluster`` reads it, by default of H100s."""
        return f"{self.count}x{self.size}:{self.gpu or 'h100'}"


def parse_cluster(text: str) -> Nodes:
    """Read ``NODESxGPUS`` or ``NODESxGPUS:CHIP``.

    >>> tuple(parse_cluster("4x8")), tuple(parse_cluster("2 X 4:A100"))
    ((4, 8, ''), (2, 4, 'a100'))
    """
    number = r"\s*([1-9]\d{0,3})\s*"
    plain = text.lower().replace("\N{MULTIPLICATION SIGN}", "x")
    found = re.fullmatch(rf"{number}x{number}(?::(\w+))?", plain)
    if not found:
        raise ConfigError(
            "--cluster: must be NODESxGPUS such as 4x8, or NODESxGPUS:CHIP such as "
            f"4x8:h100; got {quote(text)}. For TPUs use `bagua-jax plan`."
        )
    return Nodes(int(found[1]), int(found[2]), found[3] or "")


def with_chip(text: str) -> str:
    """Complete a cluster that names no chip.

    >>> with_chip("4x8"), with_chip("v5e:4x4")
    ('4x8:h100', 'v5e:4x4')
    """
    return text if ":" in text else str(parse_cluster(text))


def parse_parameters(text: str) -> int:
    """Read a number of parameters.

    >>> [parse_parameters(text) for text in ("350e6", "1.3B", "125 M", "7,000,000")]
    [350000000, 1300000000, 125000000, 7000000]
    """
    plain = re.sub(r"(?<=\d)[,_](?=\d{3}\b|\d{3}_)", "", text.strip().lower())
    found = re.fullmatch(r"(\d+\.?\d*(?:e\+?\d\d?)?) ?([kmbgt]?)", plain)
    count = float(found[1]) * _SUFFIXES[found[2]] if found else 0
    if not 1e3 <= count <= 1e13:
        raise ConfigError(
            "--parameters: must be a number from 1e3 to 1e13, such as 350e6, 350M or "
            f"1.3B; got {quote(text)}."
        )
    return round(count)


def rename_compute(argv: list[str]) -> list[str]:
    """Let ``--compute SECONDS`` work next to the config's ``--compute DTYPE``.

    >>> rename_compute(["--compute", "0.2", "--compute=bfloat16", "--compute=1"])
    ['--gradient-seconds', '0.2', '--compute=bfloat16', '--gradient-seconds=1']
    """
    return [
        word.replace("--compute", "--gradient-seconds")
        if re.match(r"--compute[= ][\d.]", f"{word} {following}")
        else word
        for word, following in zip(argv, [*argv[1:], ""], strict=True)
    ]
