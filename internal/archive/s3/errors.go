package s3

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"slices"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/ratelimit"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	"github.com/aws/smithy-go"
	"github.com/aws/smithy-go/middleware"
	smithyhttp "github.com/aws/smithy-go/transport/http"
	"golang.org/x/net/http/httpguts"

	"github.com/kvd-io/kvd/internal/archive"
)

var (
	errInvalidHeader = errors.New("the access key ID or the session token contains a line break or another control character: remove it")
	errNotS3         = errors.New("the response is not a valid S3 listing")
	// errReadBody is the failure to receive an object after its headers, which the SDK does not retry.
	errReadBody = errors.New("read the object")
)

// wrapError adds a remedy to an error from the store. The result is archive.ErrStoreUnavailable if the error may be
// transient, and fs.ErrNotExist for a missing object.
func (c *connection) wrapError(err error) error {
	if err == nil {
		return nil
	}

	switch code := errorCode(err); code {
	case "NoSuchKey":
		return fmt.Errorf("%w in bucket %s", fs.ErrNotExist, c.name)
	case "NoSuchBucket":
		return fmt.Errorf("bucket %s does not exist: create it first", c.name)
	case "AccessDenied", "InvalidAccessKeyId", "SignatureDoesNotMatch",
		"ExpiredToken", "InvalidToken", "TokenRefreshRequired", "Unauthorized", "Forbidden":
		return fmt.Errorf("bucket %s %w", c.name, c.identity.denied(code))
	}

	switch {
	case isWrongRegion(err):
		return fmt.Errorf("bucket %s: %w: set AWS_REGION to %s", c.name, err, cmp.Or(regionOf(err), "the bucket's region"))
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return fmt.Errorf("bucket %s: %w: set AWS_CA_BUNDLE to the object store's CA file", c.name, err)
	case isWrongEndpoint(err):
		return fmt.Errorf("bucket %s: %w: check AWS_ENDPOINT_URL", c.name, err)
	case isTransient(err):
		return fmt.Errorf("bucket %s: %w: %w", c.name, archive.ErrStoreUnavailable, err)
	}
	return fmt.Errorf("bucket %s: %w", c.name, err)
}

// errorCode returns the code in an error response, or "".
func errorCode(err error) string {
	if apiErr, ok := errors.AsType[smithy.APIError](err); ok {
		return apiErr.ErrorCode()
	}
	return ""
}

// httpStatus returns the status of the response that caused err, or 0.
func httpStatus(err error) int {
	var response interface{ HTTPStatusCode() int }
	if errors.As(err, &response) {
		return response.HTTPStatusCode()
	}
	return 0
}

// isWrongRegion reports whether a request was meant for another region than the bucket's.
func isWrongRegion(err error) bool {
	switch errorCode(err) {
	case "AuthorizationHeaderMalformed", "PermanentRedirect", "InvalidRegion", "IllegalLocationConstraintException":
		return true
	}
	return false
}

// maxAttempts and maxBackoff limit the retries of a request to a few seconds. Package archive retries through longer outages.
const (
	maxAttempts = 5
	maxBackoff  = 500 * time.Millisecond
)

// newRetryer returns the retry policy for the store and for the sources of credentials.
func newRetryer() aws.Retryer {
	return retry.NewStandard(func(o *retry.StandardOptions) {
		o.MaxAttempts = maxAttempts
		o.MaxBackoff = maxBackoff
		o.RateLimiter = ratelimit.None
		o.Retryables = []retry.IsErrorRetryable{retry.IsErrorRetryableFunc(func(err error) aws.Ternary { return aws.BoolTernary(isTransient(err)) })}
	})
}

// isTransient reports whether a retry may help after the SDK has returned err.
func isTransient(err error) bool {
	switch {
	case errors.Is(err, context.Canceled), isWrongEndpoint(err):
		return false
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, io.ErrUnexpectedEOF), errors.Is(err, errReadBody), isTemporary(httpStatus(err)):
		return true
	case errorCode(err) == "IDPCommunicationError": // STS reports an unreachable identity provider with status 400
		return true
	}
	return retry.IsErrorRetryables(retry.DefaultRetryables).IsErrorRetryable(err).Bool()
}

// rejectInvalidHeaders fails a request that net/http would not send. Its own error looks like an outage, and would be retried forever.
func rejectInvalidHeaders(stack *middleware.Stack) error {
	return stack.Deserialize.Add(middleware.DeserializeMiddlewareFunc("RejectInvalidHeaders",
		func(ctx context.Context, in middleware.DeserializeInput, next middleware.DeserializeHandler) (middleware.DeserializeOutput, middleware.Metadata, error) {
			for _, values := range in.Request.(*smithyhttp.Request).Header {
				if slices.ContainsFunc(values, func(value string) bool { return !httpguts.ValidHeaderFieldValue(value) }) {
					return middleware.DeserializeOutput{}, middleware.Metadata{}, errInvalidHeader
				}
			}
			return next.HandleDeserialize(ctx, in)
		}), middleware.Before)
}

// isTemporary reports whether a retry may help after an HTTP status.
func isTemporary(status int) bool {
	switch status {
	case http.StatusNotImplemented, http.StatusHTTPVersionNotSupported:
		return false
	case http.StatusRequestTimeout, http.StatusTooManyRequests:
		return true
	}
	return status >= http.StatusInternalServerError
}

// isWrongEndpoint reports whether err shows a wrong endpoint: no such host, not an S3 server, or an untrusted certificate. A
// retry would not help.
func isWrongEndpoint(err error) bool {
	if dnsErr, ok := errors.AsType[*net.DNSError](err); ok && dnsErr.IsNotFound {
		return true
	}
	if opErr, ok := errors.AsType[*net.OpError](err); ok && opErr.Op == "remote error" {
		return true // the server sent a TLS alert
	}
	return errors.As(err, new(*tls.CertificateVerificationError)) ||
		errors.As(err, new(tls.RecordHeaderError)) ||
		errors.Is(err, http.ErrSchemeMismatch) ||
		errors.Is(err, errNotS3)
}
