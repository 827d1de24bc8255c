# Packages the output of `make dist`. Build from the repository's root:
#   docker build -f deploy/Dockerfile --target server -t evershard:0.4.0 .
#   docker build -f deploy/Dockerfile --target worker -t evershard-worker:0.4.0 .

# Both bases need a glibc at least as new as the manylinux tag of the files in dist/.
ARG SERVER_BASE=debian:trixie-slim
ARG WORKER_BASE=python:3.13-slim-trixie

FROM ${WORKER_BASE} AS worker
RUN --mount=source=dist,target=/dist pip install --no-cache-dir /dist/*.whl torch
COPY examples/torchrun_job.py /opt/evershard/
USER 10001:10001

FROM ${SERVER_BASE} AS server
# Buckets are verified against the system's certificates.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates libstdc++6 \
    && rm -rf /var/lib/apt/lists/*
RUN --mount=source=dist,target=/dist \
    tar -xzf /dist/evershard-*-manylinux*.tar.gz -C /usr/local/bin --strip-components 1 --wildcards \
        '*/evershard' '*/evershardctl' '*/evershard-doctor' \
    && mkdir -p /usr/share/doc/evershard \
    && tar -xzf /dist/evershard-*-manylinux*.tar.gz -C /usr/share/doc/evershard --strip-components 1 --wildcards \
        '*/THIRD-PARTY-NOTICES' \
    && evershard --version \
    && install -d -o 10001 -g 10001 /var/lib/evershard
COPY LICENSE /usr/share/doc/evershard/
USER 10001:10001
WORKDIR /var/lib/evershard
VOLUME /var/lib/evershard
EXPOSE 7400 7401
ENTRYPOINT ["evershard"]
CMD ["server", "--config", "/etc/evershard/evershard.toml"]
