"""The clients of this worker: their sessions, namespaces, connections and packets."""
