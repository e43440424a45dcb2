# raftq: the node, the client and the command line. `docker compose -f cluster.yml up` builds it.
#
# If ./wheels has wheels, only those are installed: `pip wheel --wheel-dir wheels '.[server]'` makes them.
# Otherwise the packages of deploy/requirements.lock are downloaded, and their hashes checked.
# Another base image (--build-arg BASE_IMAGE=...) needs Python 3.14 or newer as `python3`, with the module venv.
ARG BASE_IMAGE=python:3.15-slim

FROM ${BASE_IMAGE} AS build
COPY . /src
WORKDIR /src
RUN python3 -m venv /opt/raftq \
 && if ls wheels/*.whl >/dev/null 2>&1; then \
      /opt/raftq/bin/pip install --no-cache-dir --no-index --find-links wheels 'raftq[server]'; \
    else \
      /opt/raftq/bin/pip install --no-cache-dir --require-hashes -r deploy/requirements.lock \
      && /opt/raftq/bin/pip install --no-cache-dir --no-deps .; \
    fi \
 && /opt/raftq/bin/pip uninstall --yes pip >/dev/null

FROM ${BASE_IMAGE}
# `make image` adds the version, the commit and the repository.
LABEL org.opencontainers.image.title="raftq" \
      org.opencontainers.image.description="A Raft-replicated message queue" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=build /opt/raftq /opt/raftq
COPY deploy/entrypoint.sh /usr/local/bin/raftq-entrypoint
COPY deploy/healthcheck.py /opt/raftq/healthcheck.py
# A user that `docker run --user N` chooses is in the group 0.
RUN useradd --system --uid 7700 --home-dir /data --shell /usr/sbin/nologin raftq \
 && install -d -o raftq -g 0 -m 0770 /data \
 && install -d -o raftq -g 0 -m 0750 /cluster \
 && chmod a+rx /usr/local/bin/raftq-entrypoint /opt/raftq/healthcheck.py
# Other containers can reach the node, so it only starts with a peer secret and tokens (docs/operating/security.md).
ENV PATH=/opt/raftq/bin:$PATH RAFTQ_DATA=/data RAFTQ_API_LISTEN=[::]:7701 RAFTQ_PEER_LISTEN=[::]:8701
# Kubernetes can verify `runAsNonRoot` only for a number.
USER 7700
VOLUME /data
EXPOSE 7701 8701
HEALTHCHECK --interval=5s --timeout=5s --start-period=10s CMD ["/opt/raftq/bin/python", "-I", "/opt/raftq/healthcheck.py"]
ENTRYPOINT ["raftq-entrypoint"]
CMD ["node"]
