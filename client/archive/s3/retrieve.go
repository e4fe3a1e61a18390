package s3

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/kvd-io/kvd/client/archive"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/notify"
)

const (
	// retrieveTimeout bounds one attempt to get credentials over the network.
	retrieveTimeout = 10 * time.Second
	// retrieveRetryTime is how long transient failures are retried. Package archive retries through longer outages.
	retrieveRetryTime = 5 * time.Second
	// roleCheckInterval is how long a host without an instance role is assumed to stay without one.
	roleCheckInterval = 30 * time.Second
)

var retrieveBackoff = backoff.Policy{Min: 100 * time.Millisecond, Max: time.Second}

// transientSTSCodes are the errors that STS reports with status 400, although a retry may help.
var transientSTSCodes = []string{"Throttling", "ThrottlingException", "RequestLimitExceeded", "IDPCommunicationError"}

// credentialsError is a failure to get credentials. It matches archive.ErrStoreUnavailable if it may be transient, and
// otherwise archive.ErrStoreDenied. It hides its cause from errors.Is, so that a missing file is not taken for a missing object.
type credentialsError struct {
	message   string
	transient bool
}

func (e *credentialsError) Error() string { return e.message }

func (e *credentialsError) Unwrap() error {
	if e.transient {
		return archive.ErrStoreUnavailable
	}
	return archive.ErrStoreDenied
}

// retriever is a credentials.Provider that returns either complete credentials from its source or a *credentialsError.
// Only a host that has no source gets anonymous access. credentials.Credentials serializes the calls.
type retriever struct {
	source    credentialSource
	transport http.RoundTripper
	// reached is set once the source's endpoint has responded.
	reached bool
	// failed is set if the last attempt failed. A provider considers even incomplete credentials valid until they expire.
	failed bool
	// succeeded is set once the source has provided credentials.
	succeeded bool
	// whyAnonymous is set while requests are unsigned, and explains the bucket's denials.
	whyAnonymous  atomic.Pointer[credentialsError]
	nextRoleCheck time.Time
}

// IsExpired implements credentials.Provider.
func (r *retriever) IsExpired() bool {
	if r.whyAnonymous.Load() != nil {
		return time.Now().After(r.nextRoleCheck)
	}
	return r.failed || r.source.provider == nil || r.source.provider.IsExpired()
}

// Retrieve implements credentials.Provider.
func (r *retriever) Retrieve() (credentials.Value, error) { return r.RetrieveWithCredContext(nil) }

// RetrieveWithCredContext implements credentials.Provider.
func (r *retriever) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	ctx := context.Background()
	if cc != nil && cc.Context != nil {
		ctx = cc.Context
	}

	deadline := time.Now().Add(retrieveRetryTime)
	var delay time.Duration
	for {
		value, err := r.retrieveOnce(ctx)
		if !errors.Is(err, archive.ErrStoreUnavailable) || time.Now().After(deadline) {
			return value, err
		}

		delay = retrieveBackoff.Next(delay)
		if err := notify.Pause(ctx, backoff.Jitter(delay)); err != nil {
			return credentials.Value{}, err
		}
	}
}

func (r *retriever) retrieveOnce(ctx context.Context) (credentials.Value, error) {
	if r.source.provider == nil {
		return r.useAnonymousAccess("AWS_EC2_METADATA_DISABLED is set"), nil
	}

	attemptCtx, cancel := context.WithTimeout(ctx, retrieveTimeout)
	defer cancel()

	observer := &observingTransport{RoundTripper: r.transport}
	value, err := r.source.provider.RetrieveWithCredContext(&credentials.CredContext{
		Client:  &http.Client{Transport: observer},
		Context: attemptCtx,
	})
	r.reached = r.reached || observer.status != 0
	if err == nil && (value.AccessKeyID == "" || value.SecretAccessKey == "") {
		err = errors.New("the access key ID or the secret access key is missing")
	}
	r.failed = err != nil

	switch {
	case err == nil:
		r.succeeded = true
		r.whyAnonymous.Store(nil)
		return value, nil
	case ctx.Err() != nil:
		return credentials.Value{}, ctx.Err()
	case r.source.isLastResort && !r.succeeded && (!r.reached || observer.status == http.StatusNotFound):
		return r.useAnonymousAccess(fmt.Sprintf("this host has no EC2 instance role (%v)", err)), nil
	}
	return credentials.Value{}, r.describe(err, observer)
}

// useAnonymousAccess returns the credentials for unsigned requests, which suffice for a public bucket.
func (r *retriever) useAnonymousAccess(reason string) credentials.Value {
	r.whyAnonymous.Store(&credentialsError{message: "no S3 credentials are configured, and " + reason + ": " + credentialsAdvice})
	r.nextRoleCheck = time.Now().Add(roleCheckInterval)
	return credentials.Value{SignerType: credentials.SignatureAnonymous}
}

// describe adds the details that minio's providers leave out of their errors.
func (r *retriever) describe(err error, observer *observingTransport) *credentialsError {
	cause := err.Error()
	transient := observer.isTransient(err)
	if sts, ok := errors.AsType[credentials.ErrorResponse](err); ok {
		cause = sts.STSError.Code + ": " + sts.STSError.Message
		transient = transient || slices.Contains(transientSTSCodes, sts.STSError.Code)
	}
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		cause = fmt.Sprintf("credential_process: %v: %.500s", exit, strings.TrimSpace(string(exit.Stderr)))
	}
	if observer.status >= http.StatusBadRequest && !strings.Contains(cause, http.StatusText(observer.status)) {
		cause = fmt.Sprintf("%s (HTTP status %d)", cause, observer.status)
	}
	return &credentialsError{message: "cannot get credentials from " + r.source.name + ": " + cause, transient: transient}
}

// observingTransport records the outcome of a provider's last request, because its errors are only text.
type observingTransport struct {
	http.RoundTripper
	status int
	err    error
}

// RoundTrip implements http.RoundTripper.
func (t *observingTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	resp, err := t.RoundTripper.RoundTrip(req)
	t.status = 0
	t.err = err
	if err == nil {
		t.status = resp.StatusCode
	}
	return resp, err
}

// isTransient reports whether a retry may help after the provider has returned err.
func (t *observingTransport) isTransient(err error) bool {
	if t.err != nil {
		return !isWrongEndpoint(t.err)
	}
	_, networkFailure := errors.AsType[*net.OpError](err)
	bodyIncomplete := networkFailure || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, context.DeadlineExceeded)
	return isTemporary(t.status) || (t.status != 0 && bodyIncomplete)
}
