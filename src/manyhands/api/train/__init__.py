"""`mh.train`, and what only it uses. The `procedure` has four steps, each of which returns a new value.

options         rejects keywords that cannot work
restore         step 1: the request, with all that a resumed run keeps of its `stored_run`
build           step 2: model and data, with the help of `deferred_model` and `parsed_file`
resolve         step 3: the plan, and the options that the workers get
own_workers     step 4: starts workers in a locked `run_folder`, and more of them if `add_worker` asks for that
launched_ranks  step 4 under a launcher such as torchrun
plan_file       describes the run for a resume
result          loads the trained weights into the caller's model
"""
