package secure

import (
	"errors"
	"fmt"
	"slices"
)

// Reasons to reject a connection or certificate. The error that wraps one says who was rejected, and what to do.
var (
	ErrUnknownCA     = errors.New("certificate signed by an unknown CA")
	ErrExpired       = errors.New("certificate has expired")
	ErrWrongName     = errors.New("certificate name mismatch")
	ErrNoCertificate = errors.New("no certificate")
	ErrInvalid       = errors.New("invalid certificate")
	// ErrRejected means that the peer has rejected this end.
	ErrRejected = errors.New("rejected by the remote end")
	// ErrPlaintext means that one end uses plaintext, and the other one TLS.
	ErrPlaintext = errors.New("plaintext")
	// ErrTLSRequired is the ErrPlaintext of a client without TLS whose server requires it.
	ErrTLSRequired = fmt.Errorf("%w where TLS is required", ErrPlaintext)
	// ErrTokenInClear prevents that a token is sent over a network without TLS, where others could read it.
	ErrTokenInClear = errors.New("tokens are sent only over TLS, loopback or Unix sockets: specify the cluster's CA")
)

// IsPermanent reports whether a connection will keep failing with err until one end is reconfigured.
func IsPermanent(err error) bool {
	return slices.ContainsFunc([]error{ErrUnknownCA, ErrExpired, ErrWrongName, ErrNoCertificate, ErrInvalid, ErrRejected, ErrPlaintext, ErrTokenInClear},
		func(cause error) bool { return errors.Is(err, cause) })
}

// causeError has a text for users, and one of the errors above as the cause.
type causeError struct {
	cause error
	text  string
}

func (e *causeError) Error() string { return e.text }
func (e *causeError) Unwrap() error { return e.cause }
