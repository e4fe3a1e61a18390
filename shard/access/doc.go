// Package access decides what each user may do.
//
// [Rules] holds all users, roles and tokens at one revision of the meta shard. It is immutable: after a change, a
// node switches to new rules. They find the [User] behind a token or certificate, whose methods check permissions.
// [PrepareChange] validates a change and returns the records to write for it.
//
// A user may do whatever at least one grant of one role allows. No grant denies anything, so the order of grants and
// roles never matters.
//
// This package is not a stable API; see docs/internals/formats.md.
package access
