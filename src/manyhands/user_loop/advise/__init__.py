"""`manyhands advise`: runs a script as it is for some seconds, and says what more workers would make of it.

advising        `advise`: chooses the trials and runs them in turn
answer          the table's rows, and the sentence on what to change
prediction      the step of more workers than this machine has cores
trial           one dry run of the script
trial_worker    what each worker of that team does
stopwatch       times the steps of a script, with or without `mh.join`
two_lines       joins and prepares for a script that does not
"""
