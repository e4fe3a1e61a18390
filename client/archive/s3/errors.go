package s3

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/xml"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"

	"github.com/minio/minio-go/v7"

	"github.com/kvd-io/kvd/client/archive"
)

// wrapError adds a remedy to an error from the store. The result is archive.ErrStoreUnavailable if the error may be
// transient, and fs.ErrNotExist for a missing object.
func (b *bucket) wrapError(err error) error {
	if err == nil {
		return nil
	}

	if credsErr, ok := errors.AsType[*credentialsError](err); ok {
		return fmt.Errorf("bucket %s: %w", b.name, credsErr)
	}

	response := minio.ToErrorResponse(err)
	switch code := response.Code; code {
	case "NoSuchKey":
		return fmt.Errorf("%w in bucket %s", fs.ErrNotExist, b.name)
	case "NoSuchBucket":
		return fmt.Errorf("bucket %s does not exist: create it first", b.name)
	case "AccessDenied", "InvalidAccessKeyId", "SignatureDoesNotMatch",
		"ExpiredToken", "InvalidToken", "TokenRefreshRequired", "Unauthorized":
		if why := b.credentials.whyAnonymous.Load(); why != nil {
			return fmt.Errorf("bucket %s denies anonymous access (%s): %w", b.name, code, why)
		}
		return fmt.Errorf("bucket %s %w (%s): check %s, and the permissions on the bucket",
			b.name, archive.ErrStoreDenied, code, b.credentials.source)
	}
	if isWrongRegion(err) {
		return fmt.Errorf("bucket %s: %w: set AWS_REGION to %s", b.name, err, cmp.Or(response.Region, "the bucket's region"))
	}

	noResponse := response.StatusCode == 0
	networkFailure := noResponse && !isWrongEndpoint(err)
	switch {
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return fmt.Errorf("bucket %s: %w: set AWS_CA_BUNDLE to the object store's CA file", b.name, err)
	case errors.Is(err, context.Canceled): // not a failure of the store
	case networkFailure, isTemporary(response.StatusCode), response.Code == "RequestTimeout":
		return fmt.Errorf("bucket %s: %w: %w", b.name, archive.ErrStoreUnavailable, err)
	case noResponse:
		return fmt.Errorf("bucket %s: %w: check AWS_ENDPOINT_URL", b.name, err)
	}
	return fmt.Errorf("bucket %s: %w", b.name, err)
}

// isWrongRegion reports whether a request was meant for another region than the bucket's.
func isWrongRegion(err error) bool {
	switch minio.ToErrorResponse(err).Code {
	case "AuthorizationHeaderMalformed", "PermanentRedirect", "InvalidRegion", "IllegalLocationConstraintException":
		return true
	}
	return false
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
		errors.As(err, new(xml.UnmarshalError))
}
