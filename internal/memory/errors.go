package memory

import "errors"

var (
	// ErrOverloaded means that no memory became available in time. A retry may succeed.
	ErrOverloaded = errors.New("the node's memory budget is exhausted: retry later, or raise --max-memory")
	// ErrTooLarge means that a reservation exceeds Consumer.Max. A retry cannot succeed.
	ErrTooLarge = errors.New("the message exceeds the node's memory budget: read in pages, or raise --max-memory")
	// ErrTooComplex means that a request was not decoded, because the result would exceed MaxDecodedBytes.
	ErrTooComplex = errors.New("the request has too many elements or nesting levels to decode within 32 MiB: split it into smaller requests")
)
