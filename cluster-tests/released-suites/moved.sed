# Private modules and source files that have moved since the newest release. `test-released-suites.sh` applies these rules, with `sed -E`,
# to its copy of the release's Python tests and size thresholds.
s,recovery/replication\.ts: BATCH_LENGTH,recovery/handover.ts: BATCH_BYTES,
/recovery\/replication\.ts: MAX_LENGTH",$/d
/"quic\/endpoint\.rs: FORWARDED_STREAM_BYTES",$/d
