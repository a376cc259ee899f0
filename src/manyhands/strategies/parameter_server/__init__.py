"""Parameter servers: they keep the parameters, and workers pull and push them shard by shard (survey §VI-A).

store          a worker's interface to the servers
shards         how parameters are divided among servers
common_store   servers in memory that all workers share, under locks
window_store   servers in the workers' own memory, which the others access one-sidedly
remote_store   servers on ranks of their own, seen from a worker; remote_board has their clocks
server         such a rank; requests has the messages between it and the workers
rounds         updates from the gradients of several workers, for backup workers
strategy       common parts of the descriptions of all strategies on servers; chooses the kind of store
worker         common parts of the workers of all strategies on servers
"""
