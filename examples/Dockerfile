# syntax=docker/dockerfile:1

# The chat example, with the `roomcast` command beside it. From the root of the repository:
#   docker build -f examples/Dockerfile -t roomcast-chat .

# Both stages use the same Debian, because the program uses its C library.
FROM rust:1.100-slim-trixie AS build
WORKDIR /src
COPY . .
# The caches outlive a build, so dependencies are fetched and built once. They are not part of the image.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target,sharing=locked \
    cargo build --locked --release --features cli --bin roomcast --example chat \
    && mkdir /out \
    && cp target/release/roomcast target/release/examples/chat /out/

# A C library and certificates: no shell, no package manager.
FROM gcr.io/distroless/cc-debian13:nonroot
COPY --from=build /out/chat /out/roomcast /usr/local/bin/
# A number, because Kubernetes checks `runAsNonRoot` by it.
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/chat"]
