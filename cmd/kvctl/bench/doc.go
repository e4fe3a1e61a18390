// Package bench generates load for a key-value store and measures throughput and latencies. It works with any Target,
// so the same generator serves kvctl bench and the comparison with other systems in test/bench.
//
// The generator keeps its own overhead low, because it usually shares a host with the system under test. Keys and values
// are precomputed, a Zipf sample costs one multiplication and one exponentiation, and latencies are buffered per client
// before they enter the shared histogram. All operations that a client starts within a second share a context.
//
// This package is not a stable API; see docs/internals/formats.md.
package bench
