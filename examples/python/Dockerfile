# syntax=docker/dockerfile:1

# This example with the roomcast of this repository. From its root:
#   docker build -f examples/python/Dockerfile -t roomcast-python .

# Both stages use the same Debian, because the extension module uses its C library.
FROM python:3.13-trixie AS build
COPY --from=rust:1.100-slim-trixie /usr/local/cargo /usr/local/cargo
COPY --from=rust:1.100-slim-trixie /usr/local/rustup /usr/local/rustup
ENV CARGO_HOME=/usr/local/cargo RUSTUP_HOME=/usr/local/rustup PATH=/usr/local/cargo/bin:$PATH
COPY . /src
RUN python -m venv /venv && /venv/bin/pip install --requirement /src/examples/python/requirements.txt /src/src/python

FROM python:3.13-slim-trixie
COPY --from=build /venv /venv
ENV PATH=/venv/bin:$PATH
WORKDIR /app
COPY examples/python/server.py examples/python/index.html ./
# A number, because Kubernetes checks `runAsNonRoot` by it.
USER 1000:1000
# Without a shell, so that uvicorn itself gets SIGTERM. WEB_CONCURRENCY sets the number of workers, and UVICORN_PORT the port.
# - Idle connections outlast those of a load balancer, which would otherwise send requests on connections that are closing.
# - A request that never ends does not keep a worker from draining within the grace period.
# - A worker that starts slowly on a busy machine is not killed.
# - WebSocket compression would double the memory for each client.
ENTRYPOINT ["python", "-m", "uvicorn", "server:app", "--host=0.0.0.0", "--no-access-log", "--ws-per-message-deflate=false", \
    "--timeout-keep-alive=620", "--timeout-graceful-shutdown=5", "--timeout-worker-healthcheck=60"]
