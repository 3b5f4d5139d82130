#!/usr/bin/env bash
# wine.sh check: fail if a tool is missing.
# wine.sh ARGUMENT...: run a Windows Python in Wine, with this checkout installed.
# Python comes from conda-forge, and jaxlib and all other wheels are those for Windows.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
top=$PWD/.venv-windows version=$(<.python-version)
wine=$(command -v /usr/lib/wine/wine64 || command -v wine) && command -v micromamba >/dev/null || {
    echo "make test-windows needs micromamba and Wine (Debian: apt install wine wine64)." >&2
    exit 1
}
[ "$1" != check ] || exit 0

home=Z:${top//\//\\}\\python
export WINEPREFIX=$top/wine WINEPATH="$home;$home\\Library\\bin" WINEDEBUG=-all LANG=C.UTF-8
# Without a debugger, a crash ends the program. Wine 8 crashes when JAX looks for a TPU.
export WINEDLLOVERRIDES='mscoree=;mshtml=;winedbg.exe=;ucrtbase=n,b' JAX_PLATFORMS=cpu
# Wine shows JAX the host's /sys, which Windows lacks, and then cannot open its files.
export PYTHONWARNINGS='ignore:cloud_tpu_init failed'
if [ ! -e "$top/complete" ]; then
    rm -rf "$top"
    "$(.ci/find-python "${PYTHON:-python3}")" -m venv "$top/tools"
    "$top/tools/bin/pip" install --quiet uv
    micromamba create -qy -p "$top/python" --platform win-64 -c conda-forge "python=$version"
    rm "$top/python/DLLs/_wmi.pyd"  # optional, and it calls a function that Wine 8 lacks
    "$wine" wineboot -i
    "$wine" winecfg -v win10
    mkdir "$top/d"
    ln -sfn "$top/d" "$WINEPREFIX/dosdevices/d:"
    touch "$top/complete"
fi
# From a copy, because a build in the checkout would keep deleted modules.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp -R bagua_jax pyproject.toml README.md LICENSE "$work"
# A later jsonschema needs bcryptprimitives.dll, which Windows has and Wine 8 lacks.
"$top/tools/bin/uv" pip install --quiet --python "$top/tools/bin/python" \
    --python-platform x86_64-pc-windows-msvc --python-version "$version" \
    --target "$top/python/Lib/site-packages" "${work}[async,experiments]" \
    ipython jupytext 'jsonschema<4.18'
"$wine" "$top/python/python.exe" "$@" </dev/null 2>&1 | cat  # Wine needs pipes, not files
