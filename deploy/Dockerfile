# Packages the output of `make dist`. Build from the repository's root:
#   docker build -f deploy/Dockerfile --target server -t evershard:0.11.0 .
#   docker build -f deploy/Dockerfile --target worker -t evershard-worker:0.11.0 .

# Both bases need a glibc at least as new as the manylinux tag of the files in dist/.
ARG SERVER_BASE=debian:trixie-slim
ARG WORKER_BASE=python:3.13-slim-trixie

# This file also builds without BuildKit. That builder has no mounts, and runs every stage before its target.
FROM ${SERVER_BASE} AS unpacked
COPY dist/evershard-*-manylinux*.tar.gz /dist/
RUN tar -xzf /dist/*.tar.gz -C /dist --strip-components 1 --no-same-owner

FROM ${SERVER_BASE} AS server
# Buckets are verified against the system's certificates.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates libstdc++6 \
    && rm -rf /var/lib/apt/lists/*
COPY --from=unpacked /dist/evershard /dist/evershardctl /dist/evershard-doctor /usr/local/bin/
# A new volume gets the owner of its mount point. compose.yaml keeps recovery points in the second one.
RUN evershard --version && install -d -o 10001 -g 10001 /var/lib/evershard /var/lib/evershard-recovery
COPY --from=unpacked /dist/THIRD-PARTY-NOTICES /usr/share/doc/evershard/
COPY LICENSE /usr/share/doc/evershard/
USER 10001:10001
WORKDIR /var/lib/evershard
VOLUME /var/lib/evershard
EXPOSE 7400 7401
ENTRYPOINT ["evershard"]
CMD ["server", "--config", "/etc/evershard/evershard.toml"]

FROM ${WORKER_BASE} AS worker
COPY dist/*.whl /dist/
RUN pip install --no-cache-dir /dist/*.whl torch
COPY examples/torchrun_job.py /opt/evershard/
USER 10001:10001
# PyTorch names its cache after the user, who is not in /etc/passwd.
ENV USER=evershard HOME=/tmp

# The default target.
FROM server
