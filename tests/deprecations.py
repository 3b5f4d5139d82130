"""With ``--allow-deprecations``, those of other libraries fail no test.

``make test`` runs on whatever versions pip has found today. CI runs without the option,
so that we hear of each deprecation.
"""

import sys
import warnings

import pytest

KINDS = DeprecationWarning, PendingDeprecationWarning, FutureWarning


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--allow-deprecations", action="store_true", help="those of other libraries"
    )


def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("allow_deprecations"):
        return
    # These filters serve compiled code. They do not reach into the many tests that set
    # filters of their own or count warnings, so `warn` is replaced too.
    for kind in KINDS:
        config.addinivalue_line("filterwarnings", f"ignore::{kind.__name__}")
    warn = warnings.warn

    def warn_unless_foreign(message, category=None, stacklevel=1, *rest, **options):
        kind = type(message) if isinstance(message, Warning) else category or Warning
        is_foreign = "site-packages" in sys._getframe(1).f_code.co_filename
        if not (is_foreign and issubclass(kind, KINDS)):
            warn(message, category, max(stacklevel, 1) + 1, *rest, **options)

    warnings.warn = warn_unless_foreign
