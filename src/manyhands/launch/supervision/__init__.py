"""What every supervisor of processes does, whether they are workers, scripts, the ranks on hosts or trials.

signals     what a request to stop means, and the grace periods
processes   signal them, wait for them, and kill those that remain
orphans     end them if the supervisor itself is killed
failures    describe a failure, and find the cause among several. Only this module imports torch
output      relay and label the lines of the ranks

With torchrun's flags, torch's launcher does most of that instead.
"""
