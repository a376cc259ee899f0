"""Single layers of `mh.operators` against torch's."""
