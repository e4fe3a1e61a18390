// Package msgpack validates MessagePack data before the Raft libraries decode it. Their decoder trusts length prefixes, so
// a corrupt one can make it allocate gigabytes. [Check] rejects lengths that exceed the input.
package msgpack
