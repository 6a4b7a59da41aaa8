# A swarmp2p node that runs as an unprivileged user. See docs/guides/operations/containers.md.
#
#   podman build --format docker --tag swarmp2p --build-arg EXTRAS=demo,torch .

# Any image of Debian 13. Every dependency that needs a system library has a wheel for its Python, which is 3.13.
ARG BASE=debian:trixie-slim
# Any image that has Go 1.27 or later in /usr/local/go.
ARG GO=golang:1.27-trixie

FROM $GO AS go

FROM $BASE AS runtime
# Further Debian packages, such as "gcc libc6-dev python3-dev" for torch.compile.
ARG PACKAGES=
RUN apt-get update \
    && apt-get install --yes --no-install-recommends bubblewrap ca-certificates python3 tini $PACKAGES \
    && rm -rf /var/lib/apt/lists/*

FROM runtime AS validator
COPY --from=go /usr/local/go /usr/local/go
COPY LICENSE validator /source/
RUN PATH=/usr/local/go/bin:$PATH python3 /source/build_wheel.py /wheels

# The compiler builds swarmp2p's optional C extensions, and does not reach the final image.
FROM runtime AS build
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev python3-dev python3-venv
RUN python3 -m venv /opt/swarmp2p && /opt/swarmp2p/bin/pip install --no-cache-dir uv
WORKDIR /source
COPY pyproject.toml constraints.txt README.md LICENSE ./
COPY swarmp2p swarmp2p
COPY --from=validator /wheels /wheels
ARG EXTRAS=demo
# Flower needs other versions of these packages than the other extras are tested with.
RUN case "$EXTRAS" in *flower*) sed -i -E '/^(cryptography|fastapi|packaging|pyopenssl|ray|rich|starlette|typer|uvicorn)==/d' constraints.txt; esac
RUN /opt/swarmp2p/bin/uv pip install --python /opt/swarmp2p --no-cache --compile-bytecode \
    --constraints constraints.txt ".[$EXTRAS]" /wheels/*.whl

FROM runtime
COPY --from=build /opt/swarmp2p /opt/swarmp2p
# The home directory is the volume, because the privacy ledgers are stored there, outside the project folder.
RUN useradd --uid 1000 --home-dir /site --no-create-home swarm \
    && install --directory --owner swarm --group swarm /site /site/project
ENV PATH=/opt/swarmp2p/bin:$PATH HOME=/site PYTHONUNBUFFERED=1
USER 1000:1000
VOLUME /site
WORKDIR /site/project
EXPOSE 4001
HEALTHCHECK --interval=60s --timeout=60s --start-period=5m CMD ["swarmp2p", "health", "--ignore-chain"]
ENTRYPOINT ["tini", "--", "swarmp2p"]
CMD ["run"]
