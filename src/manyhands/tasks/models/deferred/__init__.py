"""Build a model without holding its parameters, and compute their initial values later, one tensor at a time.

The factory runs as usual, and every operator really executes, so random generators and code that reads values behave as
in a plain build. But a large tensor keeps only the operators that produced it (`history`), and its memory is freed
(`tensor`). Replaying them gives the plain build's values bit for bit. A worker then keeps its part of each (`initial`).

Recording takes as long as a plain build, and a replay at most as long again.

The meta device alone would not do: there initializers skip tensors, and generators do not advance.
"""
