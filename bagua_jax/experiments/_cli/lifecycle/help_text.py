"""The text of ``bagua-jax --help``, and the layout of each command's help."""

import re
import shutil
import textwrap

OVERVIEW = """\
usage: bagua-jax COMMAND [--help]            Start with: bagua-jax run digits

train    run        Train the algorithms of a config and compare them
         sweep      The same for a grid of settings and seeds
         launch     Train in several processes
         async      Train with workers that do not wait for each other
look     list       Algorithms, compressors, tasks, configs; or explain one
         compare    Table and figure of finished runs
         report     HTML page of finished runs
         export     Write the model of a run, or of islands, to a file
         notebooks  Open a study in Jupyter
predict  what-if    Which algorithm suits your model and cluster
         wire       Bytes and messages per step of a config
         plan       Step time of a config on a cluster that you describe
         tune       Search for the fastest way to communicate
         reproduce  Predictions next to BAGUA's published measurements
network  calibrate  Measure latency and bandwidth
         doctor     Find out why two machines cannot connect
         hub        Serve the shared model of islands
         watch      Show the progress of islands"""


def tidy(text: str) -> str:
    """Wrap tyro's help, drop empty defaults, and give the config's flags a heading."""
    if not text.startswith("usage:"):  # such as a script for shell completion
        return text
    text = re.sub(r"\x1b\[[\d;]*m", "", text)
    text = re.sub(r" +$|\s+\(default:\s+(?:''|None|False|)\)", "", text, flags=re.M)
    text = re.sub(r"^ (\w.*)\n -+$", r"\1:", text, flags=re.M)
    text = re.sub(r"\n +-+$", "", text, flags=re.M)
    width = min(100, shutil.get_terminal_size().columns)
    text = re.sub(
        r"^\w.*$",
        lambda m: textwrap.fill(m[0], width, break_on_hyphens=False),
        text,
        flags=re.M,
    )
    return re.sub(
        r"^(?= +--experiment STR)", "\nfields of the config:\n", text, flags=re.M
    )
