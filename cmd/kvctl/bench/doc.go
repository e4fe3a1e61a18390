// Package bench generates load for a key-value store and measures throughput and latencies. It works with any Target,
// so the same generator serves kvctl bench and the comparison with other systems in test/bench.
//
// The generator is made to cost little, because it usually shares the machine
// with what it measures. Keys and values are computed before the run. A draw
// from the zipf distribution is one multiplication and one power. Latencies go
// through a small buffer into one histogram. All operations that a client begins
// within a second share a context.
//
// This package is not a stable API; see docs/internals/formats.md.
package bench
