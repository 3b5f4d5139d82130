"""The released commits, which ``tests/compatibility`` has recorded."""

RELEASES = {
    "2ad59cb": ("0.1.0", 1),
    "b324867": ("0.2.0", 2),
    "88d66c4": ("0.3.0", 3),
    "8655450": ("0.3.0", 4),
    "b940e6ae": ("0.3.1", 4),
    "9839bba4": ("0.4.0", 4),
    "59addf52": ("0.5.0", 4),
    "3b3712de": ("0.6.0", 4),
    "b9aecef4": ("0.7.0", 4),
    "bf07944a": ("0.8.0", 5),
    "e14fe731": ("0.9.0", 5),
    "f5637f55": ("0.10.0", 6),
    "20f07c5a": ("0.11.0", 6),
    "a28c45ab": ("0.12.0", 6),
    "74a76dbe": ("0.13.0", 6),
    "ee00cc2b": ("0.14.0", 6),
    "9e203c84": ("0.15.0", 6),
    "7a456a10": ("0.16.0", 6),
    "c804d91c": ("0.17.0", 7),
    "1a6b6c84": ("0.18.0", 8),
}
"""The version and the file format of each release, the oldest first."""

VERSIONS = {commit: version for commit, (version, _) in RELEASES.items()}
FORMATS = {commit: number for commit, (_, number) in RELEASES.items()}

LAST_RELEASE = list(FORMATS)[-1]

ONE_PER_FORMAT = list({number: commit for commit, number in FORMATS.items()}.values())
"""The last release that wrote each format."""
