// Package audit writes a node's audit log: one JSON line for each audited request or stream message.
//
// The log never blocks the node. A [Log] buffers lines, and a goroutine writes them to the file. If the disk is full or
// slow and the buffer fills up, further lines are dropped and counted, and a marker line records the gap. Only a
// permission change waits until its line is written.
//
// Lines contain the names of users, keys and locks. They never contain values, tokens, or anything else that could be used
// to impersonate a user.
//
// This package is not a stable API; see docs/internals/formats.md.
package audit
