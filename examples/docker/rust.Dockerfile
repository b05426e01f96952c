# syntax=docker/dockerfile:1

# A server of yours in Rust. Copy this file into its package as `Dockerfile`, and name its program in the last line. Then run:
#   printf '%s\n' target .git '*.env' >> .dockerignore
#   docker build -t my-server .
# The build sees only the package, so roomcast has to come from a git URL, not from a folder elsewhere.

# Both stages use the same Debian, because the program uses its C library.
FROM rust:1.100-slim-trixie AS build
WORKDIR /src
COPY . .
# The caches outlive a build, so dependencies are fetched and built once. They are not part of the image.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/usr/local/cargo/git \
    --mount=type=cache,target=/src/target,sharing=locked \
    cargo install --locked --path . --root /out

# A C library and certificates: no shell, no package manager.
FROM gcr.io/distroless/cc-debian13:nonroot
COPY --from=build /out/bin/ /usr/local/bin/
# A number, because Kubernetes checks `runAsNonRoot` by it.
USER 65532:65532
# Without a shell, so that the server itself gets SIGTERM, and can end in order.
ENTRYPOINT ["/usr/local/bin/my-server"]
