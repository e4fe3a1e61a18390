package s3

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"time"
	"unicode"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	"github.com/aws/aws-sdk-go-v2/credentials/processcreds"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/kvd-io/kvd/client/archive"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/notify"
)

const (
	// retrieveRetryTime is how long transient failures are retried. Package archive retries through longer outages.
	retrieveRetryTime = 5 * time.Second
	// roleCheckInterval is how long a host without an instance role is assumed to stay without one.
	roleCheckInterval = 30 * time.Second
)

var retrieveBackoff = backoff.Policy{Min: 100 * time.Millisecond, Max: time.Second}

// retryables recognize transient errors. STS reports an unreachable identity provider with status 400.
var retryables = append(retry.IsErrorRetryables{
	retry.RetryableErrorCode{Codes: map[string]struct{}{"IDPCommunicationError": {}}},
}, retry.DefaultRetryables...)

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

// retriever adapts the SDK's provider to minio's client. It returns either complete credentials or a *credentialsError.
// Only a host that has no source gets anonymous access. credentials.Credentials serializes the calls.
type retriever struct {
	settings *settings
	// source is the result of settings.source, and never changes.
	source string
	// current is empty if the last attempt failed.
	current aws.Credentials
	// reached is set once the source's endpoint has responded with an error, and succeeded once it has provided credentials.
	reached, succeeded bool
	// whyAnonymous is set while requests are unsigned, and explains the bucket's denials.
	whyAnonymous  atomic.Pointer[credentialsError]
	nextRoleCheck time.Time
}

// IsExpired implements credentials.Provider. The keys in a profile are reread for each request, so that they can be rotated.
func (r *retriever) IsExpired() bool {
	if r.whyAnonymous.Load() != nil {
		return time.Now().After(r.nextRoleCheck)
	}
	keysInFile := r.settings.profile.Credentials.HasKeys() && !r.current.CanExpire
	return keysInFile || !r.current.HasKeys() || r.current.Expired()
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
		err := r.refresh(ctx)
		isLastAttempt := time.Now().After(deadline)
		switch {
		case err == nil:
			return credentials.Value{
				AccessKeyID:     r.current.AccessKeyID,
				SecretAccessKey: r.current.SecretAccessKey,
				SessionToken:    r.current.SessionToken,
				SignerType:      credentials.SignatureV4,
			}, nil
		case ctx.Err() != nil:
			return credentials.Value{}, ctx.Err()
		case isTimeout(err) && !isLastAttempt:
			// The SDK gives the metadata service less than a second, so one timeout does not show that there is none.
		case r.hasNoRole(err):
			return r.useAnonymousAccess(err), nil
		case !isTransient(err) || isLastAttempt:
			return credentials.Value{}, r.describe(err)
		}

		delay = retrieveBackoff.Next(delay)
		if err := notify.Pause(ctx, backoff.Jitter(delay)); err != nil {
			return credentials.Value{}, err
		}
	}
}

// refresh makes one attempt to set r.current.
func (r *retriever) refresh(ctx context.Context) error {
	r.current = aws.Credentials{}
	// The SDK reads the files only once.
	if r.source == r.settings.profileSource() {
		edited, err := loadSettings(ctx)
		if err != nil {
			return err
		}
		if edited.source() != r.source {
			return errors.New("the profile no longer has credentials")
		}
		r.settings = edited
	}

	retrieved, err := r.settings.provider.Retrieve(ctx)
	if err != nil {
		r.reached = r.reached || httpStatus(err) != 0
		return err
	}
	if err := cleanKeys(&retrieved); err != nil {
		return err
	}

	r.current = retrieved
	r.succeeded = true
	r.whyAnonymous.Store(nil)
	return nil
}

// cleanKeys removes what echo and editors add to a key, such as a trailing newline, and checks the rest. The secret keeps its
// spaces, because some stores accept any password.
func cleanKeys(c *aws.Credentials) error {
	const lineEnds = byteOrderMark + "\r\n"
	c.AccessKeyID = strings.Trim(c.AccessKeyID, lineEnds+" \t")
	c.SessionToken = strings.Trim(c.SessionToken, lineEnds+" \t")
	c.SecretAccessKey = strings.Trim(c.SecretAccessKey, lineEnds)

	switch {
	case !c.HasKeys():
		return errors.New("the access key ID or the secret access key is missing")
	case strings.ContainsFunc(c.AccessKeyID, unicode.IsControl):
		return errors.New("the access key ID contains a line break or another control character: remove it")
	case strings.ContainsFunc(c.SessionToken, unicode.IsControl):
		return errors.New("the session token contains a line break or another control character: remove it")
	case strings.ContainsAny(c.SecretAccessKey, "\r\n"):
		return errors.New("the secret access key contains a line break: remove it")
	}
	return nil
}

// hasNoRole reports whether err shows that the SDK's last resort, the instance role, does not exist on this host.
func (r *retriever) hasNoRole(err error) bool {
	return r.source == instanceSource && !r.succeeded && (!r.reached || httpStatus(err) == http.StatusNotFound)
}

// useAnonymousAccess returns the credentials for unsigned requests, which suffice for a public bucket.
func (r *retriever) useAnonymousAccess(cause error) credentials.Value {
	r.whyAnonymous.Store(&credentialsError{message: fmt.Sprintf("no S3 credentials are configured, and this host has no EC2 instance role (%v): "+
		"set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE", cause)})
	r.nextRoleCheck = time.Now().Add(roleCheckInterval)
	return credentials.Value{SignerType: credentials.SignatureAnonymous}
}

// describe names the source of an error from the SDK, and classifies it.
func (r *retriever) describe(err error) *credentialsError {
	cause := err.Error()
	if status := httpStatus(err); status >= http.StatusBadRequest {
		cause = fmt.Sprintf("%d %s: %s", status, http.StatusText(status), cause)
	}
	if isInvalidHeader(err) {
		cause += ": remove the line break from the key or token"
	}
	if r.settings.profile.SSOAccountID != "" {
		cause += ": if the session has expired, run 'aws sso login'"
	}

	// The SDK quotes output that it cannot parse, including any secret in it.
	if process, ok := errors.AsType[*processcreds.ProviderError](err); ok {
		if inner := errors.Unwrap(process.Err); inner != nil {
			cause = "credential_process: " + inner.Error()
		}
	}
	return &credentialsError{message: "cannot get credentials from " + r.source + ": " + cause, transient: isTransient(err)}
}

// httpStatus returns the status of the response that caused err, or 0.
func httpStatus(err error) int {
	var response interface{ HTTPStatusCode() int }
	if errors.As(err, &response) {
		return response.HTTPStatusCode()
	}
	return 0
}

func isTimeout(err error) bool {
	netErr, ok := errors.AsType[net.Error](err)
	return ok && netErr.Timeout()
}

// isTransient reports whether a retry may help after the SDK has returned err.
func isTransient(err error) bool {
	if isTemporary(httpStatus(err)) || errors.Is(err, io.ErrUnexpectedEOF) {
		return true
	}
	return !isWrongEndpoint(err) && !isInvalidHeader(err) && retryables.IsErrorRetryable(err).Bool()
}

// isInvalidHeader reports whether net/http has rejected a request that the SDK has signed with a malformed key, as when it
// assumes a role. That error has no type.
func isInvalidHeader(err error) bool { return strings.Contains(err.Error(), "invalid header field") }
