"""``--hosts``: start a command's ranks on several machines over ssh, as torchrun would start them on each.

The command that the user typed is the supervisor; it does not import torch. It opens one ssh connection to each host.
At the other end runs an agent, which forks a rank starter, which imports torch once and forks the ranks of each
attempt. All of them end with the connection.

spec, job          the list of hosts, and what runs on them
supervisor         all hosts of a command; start reading here
ssh, connection    the connection to one host, over a `channel`
checks, links      what is compared and tried before the start
files/             the files that go to the hosts, between them, and back
attempt, events    one start of all ranks, and what they report
detached           the record by which a later command takes over
recovery           the loop around attempts, with `host_pool`
remote/            what runs on a host

Ranks run the same command and talk to each other only through torch.distributed; ssh carries output, files and
heartbeats. The ranks fit the plan to those that are left, since the supervisor knows neither torch nor a script's plan.
"""
