# Private modules and source files that have moved since a release. `test-released-suites.sh` applies these rules, with `sed -E`, to its
# copy of the release's Python tests and size thresholds.
s,roomcast([./])_sessions[./](batch|quiet|slow_paths)\b,roomcast\1_writes\1\2,
s,from roomcast\._sessions import quiet$,from roomcast._writes import quiet,
s,roomcast([./])_pacing\b,roomcast\1_writes\1read_pings,
s,roomcast/_writes\.py,roomcast/_writes/__init__.py,
s,engine/backlog\.rs,engine/backlog/mod.rs,
s,engine/router/counters\.rs,engine/stats/counters.rs,
s,recovery/replication\.ts: BATCH_LENGTH,recovery/handover.ts: BATCH_BYTES,
/recovery\/replication\.ts: MAX_LENGTH",$/d
