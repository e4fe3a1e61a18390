// Package revision defines revisions, the 64-bit hybrid logical timestamps that order all writes. [FromTime] and [Time]
// convert them; package shard/hlc issues them.
//
// A revision is the number of milliseconds since 2020-01-01 UTC, shifted left by 12 bits, plus
// a counter. It stays below 2^53 until 2089, so that JSON and JavaScript carry it exactly. The
// scheme follows Kulkarni et al., "Logical Physical Clocks" (2014).
//
// This package is not a stable API; see docs/internals/formats.md.
package revision
