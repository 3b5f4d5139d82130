"""A user's loss on the workers' data, as a problem for predictions and simulations.

- ``problem`` has :func:`from_loss` and its result;
- ``vectors`` turns trees of parameters into flat vectors;
- ``traced`` keeps the loss as a program, and ``optimum`` minimizes it;
- ``linear`` reads the matrices of the gradient, and ``rank_one`` keeps them as vectors;
- ``kinks`` tests that a loss is smooth.
"""
