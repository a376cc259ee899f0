#!/usr/bin/env bash
# stages.sh TARGET…: make each target, also after one has failed, and end with a table of their times and outcomes.
set -uo pipefail
rows=()
status=0

clock() { printf '%d:%02d' $(($1 / 60)) $(($1 % 60)); }

for target; do
    echo "== $target"
    began=$SECONDS outcome=passed
    make --no-print-directory "$target" || status=1 outcome=FAILED
    rows+=("$(printf '%-16s %6s  %s' "$target" "$(clock $((SECONDS - began)))" $outcome)")
done
printf '\n%-16s %6s\n' stage time
printf '%s\n' "${rows[@]}"
printf '%-16s %6s\n' total "$(clock $SECONDS)"
exit $status
