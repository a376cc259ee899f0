"""Checkpoints: what a run saves, and how it continues from there.

save_and_resume   saves a run's plan, its checkpoints and the best of them, and resumes the run
checkpoint        the folder of one checkpoint: written whole, verified by its manifest when it is read
schema            the keys of the state in a checkpoint, for `mh.train` and for a user's loop
run_state         what an exact resume needs beside the model, collected from all workers and restored
whole_model       the user's model, assembled from the parts that workers hold
same_run          refuses a checkpoint of another model, optimizer, schedule or data set
formats           format numbers and migrations: a run resumes with the defaults it began with
state_tree        nested values as JSON and named tensors
tensor_file       a safetensors file that is hashed while it is written
"""
