"""The stages that the functions of `manyhands.api` share: build the user's objects, resolve the plan, run workers."""
