// Package dedupe records the outcomes of operations that clients may retry, so that each operation takes effect at most
// once and every attempt gets the same response.
//
// A client numbers its operations (seq). With each message it acknowledges the number up to which
// it will never send an operation again (acked). An ack drops the records up to that number, and
// later duplicates of them are rejected.
//
// The floor bounds the table for clients that have gone away. It is a revision that the state
// machine raises. Records and acks of attempts that were first made below it are dropped, and such
// attempts are rejected as expired. So an operation is never forgotten while a duplicate of it could
// still be executed.
//
// When slots move to another shard, their records and all acks are merged into the table of that shard
// ([Table.Export], [Table.Merge]). The old shard keeps them, because late attempts may still come there.
//
// The table is part of the replicated state, so its results depend only on the sequence of calls. It is not safe for
// concurrent use.
//
// This package is not a stable API; see docs/internals/formats.md.
package dedupe
