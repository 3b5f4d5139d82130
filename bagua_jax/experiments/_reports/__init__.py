"""What finished runs show: tables, figures and pages.

``report`` and ``sweep`` write the reports, and ``terminal`` prints any table. A folder
imports no folder above it:

- ``html``: the page about finished runs.
- ``drawing``: figures, and their colors and layout.
- ``tables``: tables of results, and their columns.
- ``results``: the numbers of all reports: means, rankings, gains and effects.
- ``time_and_bytes``: what runs have cost, or would cost on another network.
- ``quality``: what runs have learned: their metrics and curves.
- ``settings``: which runs are compared, and how they are grouped and named.
- ``other_logs``: read the learning curves of other programs.
"""
