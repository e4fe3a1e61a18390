package s3

import (
	"bytes"
	"cmp"
	"context"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	awss3 "github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go/middleware"
	smithyhttp "github.com/aws/smithy-go/transport/http"
)

const (
	// responseTimeout bounds the wait for the headers of a response.
	responseTimeout = time.Minute
	// maxErrorBytes bounds the body of an error response.
	maxErrorBytes = 1 << 20
	regionHeader  = "X-Amz-Bucket-Region"
)

// connection reaches a bucket in the store that the environment and the AWS profile configure.
type connection struct {
	name     string
	client   *awss3.Client
	identity *identity
	region   atomic.Pointer[string]
	// isRegionFixed is set if a variable names the region. The region of a profile is only a default.
	isRegionFixed bool
}

func newConnection(bucket string) (*connection, error) {
	s, err := loadSettings(context.Background())
	if err != nil {
		return nil, err
	}

	client := awss3.NewFromConfig(s.Config, func(o *awss3.Options) {
		o.HTTPClient = s.HTTPClient.(*awshttp.BuildableClient).WithTimeout(0).WithTransportOptions(func(t *http.Transport) {
			t.ResponseHeaderTimeout = responseTimeout
			t.DisableCompression = true
		})
		// Many stores lack the newer checksums.
		o.RequestChecksumCalculation = aws.RequestChecksumCalculationWhenRequired
		o.ResponseChecksumValidation = aws.ResponseChecksumValidationWhenRequired
		o.APIOptions = append(o.APIOptions, omitAcceptEncoding, copyRegionToHeader)
		err = s.configureEndpoint(o)
	})
	if err != nil {
		return nil, err
	}

	c := &connection{name: bucket, client: client, identity: &identity{source: s.source(), settings: s}, isRegionFixed: s.env.Region != ""}
	c.region.Store(&s.Region)
	return c, nil
}

// configureEndpoint checks the endpoint that the SDK has resolved, and chooses how to address a bucket there.
func (s *settings) configureEndpoint(o *awss3.Options) error {
	hasVariable := cmp.Or(os.Getenv("AWS_ENDPOINT_URL_S3"), s.env.BaseEndpoint) != ""
	isIgnored := aws.ToBool(cmp.Or(s.env.IgnoreConfiguredEndpoints, s.profile.IgnoreConfiguredEndpoints))
	if name := s.profile.ServicesSectionName; name != "" && !hasVariable && !isIgnored {
		services := s.profile.Services.ServiceValues
		if len(services) == 0 {
			return fmt.Errorf("services in %s names a section that is missing or empty: add [services %s]", s.profileSource(), name)
		}
		// The SDK skips this section even if AWS_ENDPOINT_URL is empty, which would send the backup to AWS.
		if endpoint := services["s3"]["endpoint_url"]; endpoint != "" {
			o.BaseEndpoint = &endpoint
		}
	}

	if o.BaseEndpoint == nil {
		// Only the dual-stack endpoints are reachable over IPv6.
		o.EndpointOptions.UseDualStackEndpoint = cmp.Or(o.EndpointOptions.UseDualStackEndpoint, aws.DualStackEndpointStateEnabled)
		return nil
	}
	endpoint, err := url.Parse(*o.BaseEndpoint)
	isHTTP := err == nil && (endpoint.Scheme == "https" || endpoint.Scheme == "http")
	if !isHTTP || endpoint.Host == "" {
		return errors.New("the S3 endpoint is not a URL: set AWS_ENDPOINT_URL, or endpoint_url in the AWS profile, to https://HOST[:PORT][/PATH]")
	}
	// Few stores have a host name for each bucket, but Alibaba Cloud accepts nothing else.
	o.UsePathStyle = !strings.HasSuffix(endpoint.Hostname(), ".aliyuncs.com")
	// The SDK rejects these with a custom endpoint.
	o.EndpointOptions.UseDualStackEndpoint = aws.DualStackEndpointStateDisabled
	o.EndpointOptions.UseFIPSEndpoint = aws.FIPSEndpointStateDisabled
	return nil
}

// request calls send with the credentials and the region, and again if the store names another region for the bucket.
func (c *connection) request(ctx context.Context, send func(options func(*awss3.Options)) error) error {
	credentials, err := c.identity.credentials(ctx)
	if err != nil {
		return c.wrapError(err)
	}
	inRegion := func(region string) func(*awss3.Options) {
		return func(o *awss3.Options) {
			o.Credentials = credentials
			o.Region = region
		}
	}

	err = send(inRegion(*c.region.Load()))
	if c.isRegionFixed || !isWrongRegion(err) {
		return c.wrapError(err)
	}

	region := regionOf(err)
	if region == "" {
		location, locationErr := c.client.GetBucketLocation(ctx, &awss3.GetBucketLocationInput{Bucket: &c.name}, inRegion(defaultRegion))
		if locationErr != nil {
			return c.wrapError(err)
		}
		region = cmp.Or(string(location.LocationConstraint), defaultRegion)
	}
	c.region.Store(&region)
	return c.wrapError(send(inRegion(region)))
}

// regionOf returns the bucket's region from an error response, or "".
func regionOf(err error) string {
	if response, ok := errors.AsType[*smithyhttp.ResponseError](err); ok {
		return response.Response.Header.Get(regionHeader)
	}
	return ""
}

// copyRegionToHeader serves stores that name the bucket's region only in the body of an error, which the SDK discards.
func copyRegionToHeader(stack *middleware.Stack) error {
	return stack.Deserialize.Add(middleware.DeserializeMiddlewareFunc("CopyRegionToHeader",
		func(ctx context.Context, in middleware.DeserializeInput, next middleware.DeserializeHandler) (middleware.DeserializeOutput, middleware.Metadata, error) {
			out, metadata, err := next.HandleDeserialize(ctx, in)
			response, ok := out.RawResponse.(*smithyhttp.Response)
			if err != nil || !ok || response.StatusCode != http.StatusBadRequest {
				return out, metadata, err
			}

			body, err := io.ReadAll(io.LimitReader(response.Body, maxErrorBytes))
			_ = response.Body.Close()
			response.Body = io.NopCloser(bytes.NewReader(body))
			var fields struct{ Region string }
			if xml.Unmarshal(body, &fields) == nil && fields.Region != "" {
				response.Header.Set(regionHeader, fields.Region)
			}
			return out, metadata, err
		}), middleware.After)
}

// omitAcceptEncoding removes a header that the SDK signs, and that proxies and Google Cloud Storage rewrite.
func omitAcceptEncoding(stack *middleware.Stack) error {
	_, err := stack.Finalize.Remove("DisableAcceptEncodingGzip")
	return err
}
