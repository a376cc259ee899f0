"""Parameter servers: they keep the parameters, and workers pull and push them shard by shard.

Start with `store`, a worker's interface to the servers. It is implemented in shared memory (`shared_store`), in MPI
windows (`window_store`), and on separate ranks (`remote_store` and `server`). `strategy` has the base
classes of the strategies that use servers.
"""
