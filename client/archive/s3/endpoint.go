package s3

import (
	"cmp"
	"context"
	"crypto/x509"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"sync/atomic"

	"github.com/aws/aws-sdk-go-v2/aws"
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

// connection reaches the store that the environment and the AWS profile configure.
type connection struct {
	client      atomic.Pointer[minio.Client]
	credentials *retriever
	// regionless is set if the region comes from the profile, where it is only a default. It asks the bucket for its region.
	regionless *minio.Client
}

// request calls send, and again with the bucket's own region if the profile has another one.
func (c *connection) request(send func(*minio.Client) error) error {
	client := c.client.Load()
	err := send(client)
	if c.regionless == nil || client == c.regionless || !isWrongRegion(err) {
		return err
	}

	c.client.Store(c.regionless)
	return send(c.regionless)
}

func newConnection() (*connection, error) {
	s, err := loadSettings(context.Background())
	if err != nil {
		return nil, err
	}
	endpoint, err := selectEndpoint(s)
	if err != nil {
		return nil, err
	}
	region := cmp.Or(s.env.Region, s.profile.Region)

	secure := endpoint.Scheme == "https"
	transport, err := minio.DefaultTransport(secure)
	if err != nil {
		return nil, err
	}
	if file := cmp.Or(s.env.CustomCABundle, s.profile.CustomCABundle); file != "" && secure {
		transport.TLSClientConfig.RootCAs, err = readCAs(file)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", s.origin("ca_bundle", "AWS_CA_BUNDLE"), err)
		}
	}

	c := &connection{credentials: &retriever{settings: s, source: s.source()}}
	creds := credentials.New(c.credentials)
	client, err := newClient(endpoint, transport, creds, region)
	if err != nil {
		return nil, err
	}
	c.client.Store(client)

	if s.env.Region != region {
		c.regionless, err = newClient(endpoint, transport, creds, "" /* region */)
	}
	return c, err
}

func newClient(endpoint *url.URL, transport http.RoundTripper, creds *credentials.Credentials, region string) (*minio.Client, error) {
	opts := &minio.Options{
		Creds:      creds,
		Secure:     endpoint.Scheme == "https",
		Transport:  transport,
		MaxRetries: maxTries,
		Region:     region,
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

// selectEndpoint returns the URL of the store. It rejects the settings with which AWS's tools would choose another one.
func selectEndpoint(s *settings) (*url.URL, error) {
	variable := cmp.Or(os.Getenv("AWS_ENDPOINT_URL_S3"), s.env.BaseEndpoint)
	services := s.profile.Services.ServiceValues
	if name := s.profile.ServicesSectionName; name != "" && len(services) == 0 && variable == "" {
		return nil, fmt.Errorf("%s names a section that is missing or empty: add [services %s]", s.origin("services"), name)
	}

	rawURL := cmp.Or(variable, services["s3"]["endpoint_url"], s.profile.BaseEndpoint)
	urlOrigin := s.origin("endpoint_url", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL")
	if aws.ToBool(cmp.Or(s.env.IgnoreConfiguredEndpoints, s.profile.IgnoreConfiguredEndpoints)) && rawURL != "" {
		origin := s.origin("ignore_configured_endpoint_urls", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS")
		return nil, fmt.Errorf("%s is not supported: remove either it or %s", origin, urlOrigin)
	}
	if cmp.Or(s.env.UseFIPSEndpoint, s.profile.UseFIPSEndpoint) == aws.FIPSEndpointStateEnabled && rawURL == "" {
		origin := s.origin("use_fips_endpoint", "AWS_USE_FIPS_ENDPOINT")
		return nil, fmt.Errorf("%s is not supported: set AWS_ENDPOINT_URL_S3 to the FIPS endpoint of your region", origin)
	}

	endpoint, err := url.Parse(cmp.Or(rawURL, defaultEndpoint))
	isHTTP := err == nil && (endpoint.Scheme == "https" || endpoint.Scheme == "http")
	if !isHTTP || endpoint.Host == "" {
		return nil, fmt.Errorf("%s is not a URL: expected https://HOST[:PORT][/PATH]", urlOrigin)
	}
	return endpoint, nil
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
	creds, err := t.creds.GetWithContext(&credentials.CredContext{Context: req.Context()})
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
