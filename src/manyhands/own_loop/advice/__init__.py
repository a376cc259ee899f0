"""`manyhands advise`: runs a script as it is for some seconds, and says what more workers would make of it.

advising        `advise`: chooses the trials and runs them in turn
answer          the table's rows, and the sentence on what to change
prediction      the step of more workers than this machine has cores
trial           one run of the script on a team, which is stopped
trial_worker    what each worker of that team does
stopwatch       times the steps of a script, with or without `mh.join`
two_lines       joins and prepares for a script that does not
scratch_files   sends what the script writes to a scratch folder; `landlock` refuses the writes that this misses
"""
