// Package memory bounds the memory that clients can make a node use.
//
// [NewPlan] divides a node's memory between storage and clients. The clients' part is a [Budget]. Each [Consumer] of the
// budget belongs to a [Class], and charges bytes to a user with a [Reservation]. A [Conn] is closed if its client keeps
// memory from others by not reading.
//
// The package only does accounting. It allocates nothing on behalf of its callers.
package memory
