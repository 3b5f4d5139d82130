"""An oracle for ``compare``, and a reader of its tables and figures."""
