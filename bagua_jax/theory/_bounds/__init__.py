"""A proved bound for every step of a run: a worst-case rate, and its constant.

- ``classes`` replaces the compressors of a transform by their classes;
- ``stages`` measures each step from the optimum, also those before the cycle;
- ``chain`` finds a Lyapunov function for each of them, and checks it;
- ``inequality`` turns one inequality of the chain into conditions for the solver;
- ``proof`` leads from a transform to its bound, and chooses the rate.
"""
