package s3

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/credentials/ec2rolecreds"
	"github.com/aws/aws-sdk-go-v2/credentials/endpointcreds"
	"github.com/aws/smithy-go/logging"
	"github.com/aws/smithy-go/middleware"

	"github.com/kvd-io/kvd/internal/textfile"
)

const (
	// defaultRegion is used until the store names the bucket's region.
	defaultRegion = "us-east-1"
	// retrieveTimeout bounds one request for credentials. The SDK's cache ignores the deadline of the caller.
	retrieveTimeout = 10 * time.Second
	// expiryWindow is how long before their expiry credentials are replaced.
	expiryWindow = 5 * time.Minute

	containerSource = "the container role"
	instanceSource  = "the EC2 instance role"
)

// settings is what the SDK has resolved from the environment and the shared files.
type settings struct {
	aws.Config
	env     config.EnvConfig
	profile config.SharedConfig
}

// loadSettings requests no credentials yet. It fails where the SDK would skip a file, profile or identity, because a backup
// would then silently run under another one, such as the host's role.
func loadSettings(ctx context.Context) (*settings, error) {
	httpClient := awshttp.NewBuildableClient().WithTimeout(retrieveTimeout)
	cfg, err := config.LoadDefaultConfig(ctx,
		// The SDK's own defaults are fixed at the start of the process.
		config.WithSharedConfigFiles([]string{configFile().path}),
		config.WithSharedCredentialsFiles([]string{credentialsFile().path}),
		config.WithDefaultRegion(defaultRegion),
		config.WithLogger(logging.Nop{}),
		config.WithHTTPClient(httpClient),
		config.WithEndpointCredentialOptions(func(o *endpointcreds.Options) { o.HTTPClient = httpClient }),
		config.WithCredentialsCacheOptions(func(o *aws.CredentialsCacheOptions) { o.ExpiryWindow = expiryWindow }),
		config.WithRetryer(newRetryer),
		config.WithAPIOptions([]func(*middleware.Stack) error{rejectInvalidHeaders}),
	)
	if err != nil {
		return nil, fmt.Errorf("load the AWS configuration: %w", cmp.Or(credentialsFile().checkEncoding(), configFile().checkEncoding(), err))
	}

	s := &settings{Config: cfg}
	for _, source := range cfg.ConfigSources {
		switch source := source.(type) {
		case config.EnvConfig:
			s.env = source
		case config.SharedConfig:
			s.profile = source
		}
	}
	return s, cmp.Or(s.checkVariables(), s.checkCredentialsFile(ctx), s.checkConfigFile(ctx))
}

// checkVariables rejects an identity that the environment names, and that the SDK has ignored.
func (s *settings) checkVariables() error {
	hasID := cmp.Or(os.Getenv("AWS_ACCESS_KEY_ID"), os.Getenv("AWS_ACCESS_KEY")) != ""
	hasSecret := cmp.Or(os.Getenv("AWS_SECRET_ACCESS_KEY"), os.Getenv("AWS_SECRET_KEY")) != ""
	switch {
	case hasID && !hasSecret:
		return errors.New("AWS_ACCESS_KEY_ID is set, but AWS_SECRET_ACCESS_KEY is not: set both or neither")
	case hasSecret && !hasID:
		return errors.New("AWS_SECRET_ACCESS_KEY is set, but AWS_ACCESS_KEY_ID is not: set both or neither")
	case s.env.RoleARN != "" && s.usesHostRole():
		return errors.New("AWS_ROLE_ARN is not supported without AWS_WEB_IDENTITY_TOKEN_FILE: set both or neither")
	case s.env.SharedConfigProfile != "" && s.profile.Profile == "":
		return fmt.Errorf("the AWS profile %q does not exist: add [%[1]s] to %s, or [profile %[1]s] to %[3]s",
			s.env.SharedConfigProfile, credentialsFile().path, configFile().path)
	}
	return nil
}

// checkCredentialsFile rejects a file that the SDK may have skipped in favor of the host's role.
func (s *settings) checkCredentialsFile(ctx context.Context) error {
	f := credentialsFile()
	_, exists, err := f.read()
	if err != nil || !exists || s.usesEnvironment() {
		return err
	}

	if _, err := f.findProfiles(ctx, s.profileNames()...); err != nil {
		return err
	}
	if s.usesHostRole() && s.profile.CredentialSource == "" {
		return fmt.Errorf("%s has no credentials for the AWS profile %q: add [%[2]s] with aws_access_key_id and aws_secret_access_key, "+
			"on lines that end with LF or CRLF, or set %s=%s to use %s", f.path, s.profileNames()[0], f.variable, os.DevNull, s.source())
	}
	return nil
}

// checkConfigFile rejects a file that the SDK may have skipped in favor of the host's role.
func (s *settings) checkConfigFile(ctx context.Context) error {
	f := configFile()
	data, _, err := f.read()
	if err != nil || len(bytes.TrimSpace(data)) == 0 || s.usesEnvironment() {
		return err
	}

	found, err := f.findProfiles(ctx, s.profileNames()...)
	if err == nil && !found && s.usesHostRole() {
		return fmt.Errorf("%s has no AWS profile %q: add [profile %[2]s], or set %s=%s to use %s",
			f.path, s.profileNames()[0], f.variable, os.DevNull, s.source())
	}
	return err
}

// profileNames returns the selected profile, followed by the source profiles of its role.
func (s *settings) profileNames() []string {
	names := []string{cmp.Or(s.env.SharedConfigProfile, config.DefaultSharedConfigProfile)}
	for source := s.profile.Source; source != nil; source = source.Source {
		names = append(names, source.Profile)
	}
	return names
}

// source names the source of credentials that the SDK has selected.
func (s *settings) source() string {
	switch {
	case s.env.Credentials.HasKeys():
		return "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
	case s.env.WebIdentityTokenFilePath != "":
		return "the web identity in AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN"
	case aws.IsCredentialsProvider(s.Credentials, (*endpointcreds.Provider)(nil)):
		return containerSource
	case aws.IsCredentialsProvider(s.Credentials, (*ec2rolecreds.Provider)(nil)):
		return instanceSource
	}
	return s.profileSource()
}

func (s *settings) profileSource() string {
	return fmt.Sprintf("the AWS profile %q", s.profile.Profile)
}

func (s *settings) usesEnvironment() bool {
	return s.env.Credentials.HasKeys() || s.env.WebIdentityTokenFilePath != ""
}

func (s *settings) usesHostRole() bool {
	return s.source() == containerSource || s.source() == instanceSource
}

// sharedFile is AWS's config file or credentials file. Errors never quote it, because it has secrets.
type sharedFile struct {
	path, variable string
	isConfig       bool
}

func configFile() sharedFile {
	const variable = "AWS_CONFIG_FILE"
	return sharedFile{path: cmp.Or(os.Getenv(variable), config.DefaultSharedConfigFilename()), variable: variable, isConfig: true}
}

func credentialsFile() sharedFile {
	const variable = "AWS_SHARED_CREDENTIALS_FILE"
	return sharedFile{path: cmp.Or(os.Getenv(variable), config.DefaultSharedCredentialsFilename()), variable: variable}
}

// read returns the file's content. Unless the variable names it, it may be absent, or in an inaccessible home directory, as
// with systemd's ProtectHome.
func (f sharedFile) read() (data []byte, exists bool, err error) {
	_, err = os.Stat(f.path)
	if f.path == os.DevNull || (err != nil && os.Getenv(f.variable) == "") {
		return nil, false, nil
	}
	data, err = os.ReadFile(f.path)
	if err != nil {
		return nil, false, &credentialsError{message: fmt.Sprintf("%v: make the file readable, or change %s", err, f.variable)}
	}
	return data, true, nil
}

// checkEncoding rejects a byte order mark, which hides the first profile from the SDK, and in UTF-16 all of them.
func (f sharedFile) checkEncoding() error {
	if data, _, err := f.read(); err == nil && textfile.HasByteOrderMark(data) {
		return fmt.Errorf("%s begins with a byte order mark: save the file as UTF-8 without one", f.path)
	}
	return nil
}

// findProfiles reports whether the SDK finds any of the profiles in this file.
func (f sharedFile) findProfiles(ctx context.Context, names ...string) (foundAny bool, err error) {
	if err := f.checkEncoding(); err != nil {
		return false, err
	}
	for _, name := range names {
		found, err := f.findProfile(ctx, name)
		if err != nil {
			return false, err
		}
		foundAny = foundAny || found
	}
	return foundAny, nil
}

// findProfile reports whether the SDK finds a profile in this file. It fails if the SDK logs that it has ignored the profile's
// header, or that a second access key has replaced the first, as happens if it misses the header of the next profile.
func (f sharedFile) findProfile(ctx context.Context, name string) (found bool, err error) {
	var logged strings.Builder
	profile, err := config.LoadSharedConfigProfile(ctx, name, func(o *config.LoadSharedConfigOptions) {
		o.Logger = logging.NewStandardLogger(&logged)
		o.ConfigFiles, o.CredentialsFiles = []string{}, []string{f.path} // nil selects the default
		if f.isConfig {
			o.ConfigFiles, o.CredentialsFiles = o.CredentialsFiles, o.ConfigFiles
		}
	})
	missing, isMissing := errors.AsType[config.SharedConfigProfileNotExistError](err)
	found = !isMissing || missing.Profile != name

	// In the credentials file, a profile without an identity is what remains if the SDK skips the lines of its keys.
	hasIdentity := profile.Credentials.HasKeys() || cmp.Or(profile.RoleARN, profile.CredentialProcess, profile.SSOAccountID) != ""
	if err == nil && !f.isConfig && !hasIdentity {
		found = false
	}

	rightHeader, wrongHeader := name, "profile "+name
	if f.isConfig {
		rightHeader, wrongHeader = wrongHeader, rightHeader
	}
	switch {
	case !found && strings.Contains(logged.String(), "`"+wrongHeader+"`"):
		return false, fmt.Errorf("%s has the header [%s]: replace it with [%s]", f.path, wrongHeader, rightHeader)
	case strings.Contains(logged.String(), "overriding aws_access_key_id"):
		return true, fmt.Errorf("%s has a second access key in the profile %q: add the missing header, or remove one of the keys", f.path, name)
	}
	return found, nil
}
