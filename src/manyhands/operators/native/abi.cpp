// The ABI version, the vector width and the OpenMP runtime. Python calls these before anything else.
#include "team.h"

EXPORT int mh_abi() { return 8; }
EXPORT int mh_width() { return W; }
EXPORT void mh_use_openmp(const OpenMP *runtime) { openmp = *runtime; }
