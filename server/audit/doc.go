// Package audit writes a node's audit log: a line of JSON for each call, or message of a stream, that somebody may later have
// to account for.
//
// The log never stops the node. A [Log] has a buffer, and a goroutine that writes it to the file. While the disk is
// full or slow, lines wait in the buffer. Once that is full, too, lines are dropped and counted, and the log has a line
// about the gap. Only a change of rights waits until its line is written.
//
// A line has the names of users, keys and locks. It never has a value, a token, or anything else with which its reader could
// act as somebody else.
//
// This package is not a stable API; see docs/internals/formats.md.
package audit
