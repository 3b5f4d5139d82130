"""What a step would cost, for ``what-if``, ``plan``, ``tune`` and ``wire``.

What a run has cost is in ``_costs``.
"""
