package s3

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/signer"
)

const (
	defaultEndpoint = "https://s3.amazonaws.com"
	// defaultRegion is used for signatures if no region is configured and the minio client cannot query the store for it.
	defaultRegion = "us-east-1"
	// maxTries limits the minio client's retries to a few seconds. Package archive retries through longer outages.
	maxTries = 5
)

// newClient returns a client for the store that is configured by the environment variables of AWS's own tools.
func newClient() (*minio.Client, error) {
	rawURL := cmp.Or(os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"), defaultEndpoint)
	endpoint, err := url.Parse(rawURL)
	isHTTP := err == nil && (endpoint.Scheme == "https" || endpoint.Scheme == "http")
	if !isHTTP || endpoint.Host == "" {
		return nil, errors.New("AWS_ENDPOINT_URL is not a URL: expected https://HOST[:PORT][/PATH]")
	}

	secure := endpoint.Scheme == "https"
	transport, err := minio.DefaultTransport(secure)
	if err != nil {
		return nil, err
	}
	if file := os.Getenv("AWS_CA_BUNDLE"); file != "" && secure {
		transport.TLSClientConfig.RootCAs, err = readCAs(file)
		if err != nil {
			return nil, fmt.Errorf("AWS_CA_BUNDLE: %w", err)
		}
	}

	opts := &minio.Options{
		Creds: credentials.NewChainCredentials([]credentials.Provider{
			&credentials.EnvAWS{}, &credentials.FileAWSCredentials{}, &credentials.IAM{},
		}),
		Secure:     secure,
		Transport:  transport,
		MaxRetries: maxTries,
		Region:     cmp.Or(os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION")),
	}
	if endpoint.Path != "" && endpoint.Path != "/" {
		opts.Region = cmp.Or(opts.Region, defaultRegion)
		opts.Transport = &pathTransport{
			RoundTripper: transport,
			endpoint:     endpoint,
			creds:        opts.Creds,
			region:       opts.Region,
		}
		// Without credentials minio's client does not sign, and leaves that to pathTransport.
		opts.Creds = credentials.NewStaticV4("", "", "")
		opts.BucketLookup = minio.BucketLookupPath
	}
	return minio.New(endpoint.Host, opts)
}

// readCAs returns the certificates in a file. It skips those that Go cannot parse, which occur in the bundles of some
// operating systems.
func readCAs(file string) (*x509.CertPool, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(text) {
		return nil, fmt.Errorf("%s contains no PEM-encoded certificate", file)
	}
	return pool, nil
}

// pathTransport supports endpoints whose URL has a path, which minio's client ignores. It adds the path to each request, and
// then signs the request, because the signature covers the path.
type pathTransport struct {
	http.RoundTripper
	endpoint *url.URL
	creds    *credentials.Credentials
	region   string
}

// RoundTrip implements http.RoundTripper.
func (t *pathTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	creds, err := t.creds.GetWithContext(nil)
	if err != nil {
		return nil, err
	}

	req = req.Clone(req.Context())
	query := req.URL.RawQuery
	req.URL = t.endpoint.JoinPath(req.URL.EscapedPath())
	req.URL.RawQuery = query
	req.Header.Set("X-Amz-Content-Sha256", "UNSIGNED-PAYLOAD") // the MD5 protects the payload
	signed := signer.SignV4(*req, creds.AccessKeyID, creds.SecretAccessKey, creds.SessionToken, t.region)
	return t.RoundTripper.RoundTrip(signed)
}
