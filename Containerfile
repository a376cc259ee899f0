# Runs the default study as an ordinary user. With docker or podman:
#
#   docker build -f Containerfile -t manyhands .
#   docker run --name study --init --shm-size 1g manyhands
#   docker cp study:/home/user/manyhands/studies-out .
#
# tests/systems/test_containerfile.py checks this file against the project; no test builds it.
FROM docker.io/library/python:3.14-slim-bookworm

# g++ compiles the native library.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends g++ make \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --create-home --uid 1000 user

USER 1000
# Some builders would create the working directory for root.
RUN mkdir /home/user/manyhands
WORKDIR /home/user/manyhands

COPY --chown=user:user Makefile pyproject.toml constraints.txt hatch_build.py README.md LICENSE ./
COPY --chown=user:user src src
# The image may run on another processor than the one that builds it.
RUN MANYHANDS_BUILD=all PIP_NO_CACHE_DIR=1 make native

CMD ["make", "study"]
