package s3

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"

	"github.com/aws/aws-sdk-go-v2/aws"
	awscredentials "github.com/aws/aws-sdk-go-v2/credentials"
	"github.com/aws/aws-sdk-go-v2/credentials/processcreds"

	"github.com/kvd-io/kvd/internal/archive"
)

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

// identity adds two things to the SDK's credentials: the keys in a profile can be rotated, and a host without any source sends
// unsigned requests.
type identity struct {
	// source is the result of settings.source, and never changes.
	source string

	mu       sync.Mutex // guards the fields below
	settings *settings
	current  aws.Credentials // empty if the last attempt failed
	// hasRole is set once the metadata service has responded with anything but 404.
	hasRole bool
	// noRole is the metadata service's error while requests are unsigned.
	noRole error
}

// credentials returns the credentials for one request, or nil if it is to be unsigned.
func (id *identity) credentials(ctx context.Context) (aws.CredentialsProvider, error) {
	id.mu.Lock()
	defer id.mu.Unlock()
	if id.noRole != nil {
		return nil, nil
	}

	keysInFile := id.settings.profile.Credentials.HasKeys() && !id.current.CanExpire
	if keysInFile || !id.current.HasKeys() || id.current.Expired() {
		var err error
		id.current, err = id.retrieve(ctx)
		status := httpStatus(err)
		id.hasRole = id.hasRole || err == nil || (status != 0 && status != http.StatusNotFound)
		switch {
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case id.source == instanceSource && !id.hasRole:
			id.noRole = err
			return nil, nil
		case err != nil:
			return nil, id.describe(err)
		}
	}
	return awscredentials.StaticCredentialsProvider{Value: id.current}, nil
}

// retrieve rereads the profile, which the SDK reads only once, and returns its source's credentials. The caller holds mu.
func (id *identity) retrieve(ctx context.Context) (aws.Credentials, error) {
	if id.source == id.settings.profileSource() {
		edited, err := loadSettings(ctx)
		if err != nil {
			return aws.Credentials{}, err
		}
		if edited.source() != id.source {
			return aws.Credentials{}, errors.New("the profile no longer has credentials")
		}
		id.settings = edited
	}

	c, err := id.settings.Credentials.Retrieve(ctx)
	if err != nil {
		return aws.Credentials{}, err
	}

	// A secret that was made with echo ends with a newline. The secret key keeps its spaces, because some stores accept any password.
	c.AccessKeyID = strings.TrimSpace(c.AccessKeyID)
	c.SessionToken = strings.TrimSpace(c.SessionToken)
	c.SecretAccessKey = strings.Trim(c.SecretAccessKey, "\r\n")
	if !c.HasKeys() {
		return aws.Credentials{}, errors.New("the access key ID or the secret access key is missing")
	}
	return c, nil
}

// describe names the source of an error from the SDK, and classifies it. The caller holds mu.
func (id *identity) describe(err error) error {
	cause := err.Error()
	if status := httpStatus(err); status >= http.StatusBadRequest {
		cause = fmt.Sprintf("%d %s: %s", status, http.StatusText(status), cause)
	}
	if id.settings.profile.SSOAccountID != "" {
		cause += ": if the session has expired, run 'aws sso login'"
	}

	// The SDK quotes output that it cannot parse, including any secret in it.
	if process, ok := errors.AsType[*processcreds.ProviderError](err); ok {
		if inner := errors.Unwrap(process.Err); inner != nil {
			cause = "credential_process: " + inner.Error()
		}
	}
	return &credentialsError{message: "cannot get credentials from " + id.source + ": " + cause, transient: isTransient(err)}
}

// denied returns the error for a request that the bucket has denied. If that was unsigned, the next one looks for a role again.
func (id *identity) denied(code string) error {
	id.mu.Lock()
	defer id.mu.Unlock()
	noRole := id.noRole
	id.noRole = nil
	if noRole == nil {
		return fmt.Errorf("%w (%s): check %s, and the permissions on the bucket", archive.ErrStoreDenied, code, id.source)
	}
	return &credentialsError{message: fmt.Sprintf("denies anonymous access (%s): no S3 credentials are configured, and this host has no "+
		"EC2 instance role (%v): set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE", code, noRole)}
}
