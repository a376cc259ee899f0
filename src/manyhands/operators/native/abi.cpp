// Which library this is, and what it is given once: Python calls these before anything else.
#include "team.h"

EXPORT int mh_abi() { return 4; }
EXPORT int mh_width() { return W; }
EXPORT void mh_use_openmp(const OpenMP *runtime) { openmp = *runtime; }
