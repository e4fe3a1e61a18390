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
	// ErrTokenInClear is returned instead of sending a token over a network without TLS, where it could be intercepted.
	ErrTokenInClear = errors.New("tokens are sent only over TLS, loopback or Unix sockets: specify the cluster's CA")
)

// IsPermanent reports whether a connection will keep failing with err until one end is reconfigured.
func IsPermanent(err error) bool {
	permanent := []error{
		ErrUnknownCA, ErrExpired, ErrWrongName, ErrNoCertificate,
		ErrInvalid, ErrRejected, ErrPlaintext, ErrTokenInClear,
	}
	return slices.ContainsFunc(permanent, func(cause error) bool { return errors.Is(err, cause) })
}

// causeError wraps one of the errors above with a user-facing message.
type causeError struct {
	cause error
	text  string
}

func (e *causeError) Error() string { return e.text }
func (e *causeError) Unwrap() error { return e.cause }
