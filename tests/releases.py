"""The released commits, which ``tests/compatibility`` has recorded."""

FORMATS = {
    "2ad59cb": 1,
    "b324867": 2,
    "88d66c4": 3,
    "8655450": 4,
    "b940e6ae": 4,
    "9839bba4": 4,
    "59addf52": 4,
    "3b3712de": 4,
    "b9aecef4": 4,
    "bf07944a": 5,
    "e14fe731": 5,
    "f5637f55": 6,
    "20f07c5a": 6,
    "a28c45ab": 6,
    "74a76dbe": 6,
    "ee00cc2b": 6,
    "9e203c84": 6,
}
"""The file format of each release, the oldest first."""

LAST_RELEASE = list(FORMATS)[-1]

ONE_PER_FORMAT = list({number: commit for commit, number in FORMATS.items()}.values())
"""The last release that wrote each format."""
