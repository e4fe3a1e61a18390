package s3

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"syscall"
	"testing"

	"github.com/aws/smithy-go"
	smithyhttp "github.com/aws/smithy-go/transport/http"

	"github.com/kvd-io/kvd/internal/archive"
)

// TestErrStoreUnavailable: a backup waits for failures that may pass by themselves, and for no others.
func TestErrStoreUnavailable(t *testing.T) {
	status := func(status int, code string) error {
		return &smithyhttp.ResponseError{Response: &smithyhttp.Response{Response: &http.Response{StatusCode: status}}, Err: &smithy.GenericAPIError{Code: code}}
	}
	for _, c := range []struct {
		err         error
		unavailable bool
	}{
		{syscall.ECONNREFUSED, true},
		{syscall.ECONNRESET, true},
		{io.ErrUnexpectedEOF, true},
		{os.ErrDeadlineExceeded, true},
		{&net.DNSError{Err: "server misbehaving", IsTemporary: true}, true},
		{&net.DNSError{Err: "no such host", IsNotFound: true}, false},
		{&tls.CertificateVerificationError{Err: x509.CertificateInvalidError{Reason: x509.Expired}}, false},
		{&tls.CertificateVerificationError{Err: x509.UnknownAuthorityError{}}, false},
		{&net.OpError{Op: "remote error", Err: errors.New("tls: protocol version not supported")}, false},
		{tls.RecordHeaderError{Msg: "first record does not look like a TLS handshake"}, false},
		{http.ErrSchemeMismatch, false},
		{context.Canceled, false},

		{status(http.StatusServiceUnavailable, "SlowDown"), true},
		{status(http.StatusInternalServerError, "InternalError"), true},
		{status(http.StatusInsufficientStorage, ""), true},
		{status(http.StatusTooManyRequests, ""), true},
		{status(http.StatusBadRequest, "RequestTimeout"), true},
		{status(http.StatusNotImplemented, "NotImplemented"), false},
		{status(http.StatusNotFound, "NoSuchBucket"), false},
		{status(http.StatusForbidden, "SignatureDoesNotMatch"), false},
		{status(http.StatusForbidden, "RequestTimeTooSkewed"), false},
		{status(http.StatusBadRequest, "InvalidRequest"), false},
	} {
		err := c.err
		if httpStatus(err) == 0 {
			err = &smithyhttp.RequestSendError{Err: &url.Error{Op: "Put", URL: "https://store", Err: err}}
		}
		b := &connection{name: "backups", identity: new(identity)}
		if got := b.wrapError(err); errors.Is(got, archive.ErrStoreUnavailable) != c.unavailable {
			t.Errorf("%T %v: %v", c.err, c.err, got)
		}
	}
}
