// Package audit writes a node's audit log: a line of JSON for each request or stream message that a user may later have to
// account for.
//
// The log never stops the node. A [Log] has a buffer, and a goroutine that writes it to the file. While the disk is
// full or slow, lines wait in the buffer. Once that is full, too, lines are dropped and counted, and the log has a line
// about the gap. Only a permission change waits until its line is written.
//
// A line has the names of users, keys and locks. It never has a value, a token, or anything else with which its reader could
// impersonate a user.
//
// This package is not a stable API; see docs/internals/formats.md.
package audit
