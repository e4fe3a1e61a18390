package lock

import "errors"

// ErrMalformedRecord means that a record of leases or locks is malformed.
var ErrMalformedRecord = errors.New("malformed record")

// Records stores the state of leases or locks. The store writes the records to disk with its checkpoints.
type Records interface {
	// Put sets a record. The value is not nil, and the caller does not modify it afterwards.
	Put(key string, value []byte)
	// PutMessage is like Put, but encodes the value only when it is needed.
	PutMessage(key string, value interface{ MarshalVT() ([]byte, error) })
	// Delete removes a record, if there is one.
	Delete(key string)
	// Each calls fn for the records in the order of their keys.
	Each(fn func(key string, value []byte) error) error
}
