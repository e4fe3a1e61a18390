package s3

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"
	"unicode"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/credentials/ec2rolecreds"
	"github.com/aws/aws-sdk-go-v2/credentials/endpointcreds"
	"github.com/aws/smithy-go/logging"
)

const (
	// retrieveTimeout bounds one request for credentials. The SDK's cache ignores the deadline of the caller.
	retrieveTimeout = 10 * time.Second
	// expiryWindow is how long before their expiry credentials are replaced.
	expiryWindow = 5 * time.Minute
)

// settings is what AWS's SDK has resolved from the environment and the shared files.
type settings struct {
	env      config.EnvConfig
	profile  config.SharedConfig
	provider aws.CredentialsProvider
}

// loadSettings requests no credentials yet. It fails where the SDK would skip a file, profile or identity that the environment
// names, because a backup would then silently run under the host's role.
func loadSettings(ctx context.Context) (*settings, error) {
	env, err := config.NewEnvConfig()
	if err != nil {
		return nil, err
	}
	configFile := cmp.Or(env.SharedConfigFile, config.DefaultSharedConfigFilename())
	credentialsFile := cmp.Or(env.SharedCredentialsFile, config.DefaultSharedCredentialsFilename())
	files, err := readSharedFiles(configFile, credentialsFile)
	if err != nil {
		return nil, err
	}
	if err := files.check(&env, (*sharedFile).checkSyntax); err != nil {
		return nil, err
	}

	httpClient := awshttp.NewBuildableClient().WithTimeout(retrieveTimeout)
	cfg, err := config.LoadDefaultConfig(ctx,
		config.WithSharedConfigFiles([]string{configFile}),
		config.WithSharedCredentialsFiles([]string{credentialsFile}),
		config.WithDefaultRegion(defaultRegion),
		config.WithLogger(logging.Nop{}),
		config.WithHTTPClient(httpClient),
		config.WithEndpointCredentialOptions(func(o *endpointcreds.Options) { o.HTTPClient = httpClient }),
		config.WithCredentialsCacheOptions(func(o *aws.CredentialsCacheOptions) { o.ExpiryWindow = expiryWindow }),
		config.WithRetryer(func() aws.Retryer { return aws.NopRetryer{} }), // the retriever retries
	)
	if role, ok := errors.AsType[config.SharedConfigAssumeRoleError](err); ok {
		err = cmp.Or(files.explainMissing(role.Profile), err)
	}
	missing, isMissing := errors.AsType[config.SharedConfigProfileNotExistError](err)
	if err != nil && (!isMissing || missing.Profile != env.SharedConfigProfile) {
		return nil, fmt.Errorf("load the AWS configuration: %w", err)
	}

	s := &settings{env: env, provider: cfg.Credentials}
	for _, source := range cfg.ConfigSources {
		if profile, ok := source.(config.SharedConfig); ok {
			s.profile = profile
		}
	}
	if env.SharedConfigProfile != "" && s.profile.Profile == "" {
		return nil, fmt.Errorf("%s names the profile %q, which does not exist: add [%[2]s] to %s, or [profile %[2]s] to %[4]s",
			firstSetVariable("AWS_PROFILE", "AWS_DEFAULT_PROFILE"), env.SharedConfigProfile, credentialsFile, configFile)
	}
	if err := files.check(&env, (*sharedFile).checkHeader); err != nil {
		return nil, err
	}
	return s, cmp.Or(s.checkVariablePairs(), s.checkProfileIsUsed(ctx, files.credentials), s.checkRegion())
}

// checkProfileIsUsed rejects a credentials file that leaves the SDK with the host's role, as misspelled keys do.
func (s *settings) checkProfileIsUsed(ctx context.Context, credentials *sharedFile) error {
	if !s.usesHostRole() || s.profile.CredentialSource != "" {
		return nil
	}
	if err := credentials.checkNotEmpty(s.source()); err != nil {
		return err
	}

	_, err := config.LoadSharedConfigProfile(ctx, s.profile.Profile, func(o *config.LoadSharedConfigOptions) {
		o.ConfigFiles = []string{} // nil selects the default
		o.CredentialsFiles = []string{credentials.path}
	})
	if _, missing := errors.AsType[config.SharedConfigProfileNotExistError](err); missing {
		return nil
	}
	return fmt.Errorf("%s in %s has no credentials: set aws_access_key_id and aws_secret_access_key, or remove it from that file to use %s",
		s.profileSource(), credentials.path, s.source())
}

func (s *settings) usesHostRole() bool {
	return s.source() == containerSource || s.source() == instanceSource
}

// checkRegion rejects a region that cannot be sent in a header. The requests would fail as if the store were unavailable.
func (s *settings) checkRegion() error {
	if strings.ContainsFunc(cmp.Or(s.env.Region, s.profile.Region), unicode.IsControl) {
		return fmt.Errorf("%s contains a line break or another control character: remove it", s.origin("region", "AWS_REGION", "AWS_DEFAULT_REGION"))
	}
	return nil
}

// checkVariablePairs rejects an identity of which the environment has only one half.
func (s *settings) checkVariablePairs() error {
	id := firstSetVariable("AWS_ACCESS_KEY_ID", "AWS_ACCESS_KEY")
	secret := firstSetVariable("AWS_SECRET_ACCESS_KEY", "AWS_SECRET_KEY")
	switch {
	case id != "" && secret == "":
		return fmt.Errorf("%s is set, but AWS_SECRET_ACCESS_KEY is not: set both or neither", id)
	case id == "" && secret != "":
		return fmt.Errorf("%s is set, but AWS_ACCESS_KEY_ID is not: set both or neither", secret)
	case s.env.RoleARN != "" && s.usesHostRole():
		return errors.New("AWS_ROLE_ARN is not supported without AWS_WEB_IDENTITY_TOKEN_FILE: set both or neither")
	}
	return nil
}

const (
	containerSource = "the container role"
	instanceSource  = "the EC2 instance role"
)

// source names the source of credentials that the SDK has selected.
func (s *settings) source() string {
	switch {
	case s.env.Credentials.HasKeys():
		return "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
	case s.env.WebIdentityTokenFilePath != "":
		return "the web identity in AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN"
	case aws.IsCredentialsProvider(s.provider, (*endpointcreds.Provider)(nil)):
		return containerSource
	case aws.IsCredentialsProvider(s.provider, (*ec2rolecreds.Provider)(nil)):
		return instanceSource
	}
	return s.profileSource()
}

func (s *settings) profileSource() string {
	return fmt.Sprintf("the AWS profile %q", s.profile.Profile)
}

// origin names the variable, or else the key of the profile, from which a setting comes.
func (s *settings) origin(key string, variables ...string) string {
	return cmp.Or(firstSetVariable(variables...), key+" in "+s.profileSource())
}

// firstSetVariable returns the name of the first environment variable that is not empty, or "".
func firstSetVariable(names ...string) string {
	for _, name := range names {
		if os.Getenv(name) != "" {
			return name
		}
	}
	return ""
}
