package s3

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// credentialSource is the one place from which a store gets its credentials. If it fails, no other source is tried: minio's
// chain of providers would discard the error, and continue with the host's role or without a signature.
type credentialSource struct {
	// provider is nil if there is no source.
	provider credentials.Provider
	// name describes the source in errors.
	name string
	// isLastResort is set for the instance role if nothing says that this host has one.
	isLastResort bool
}

const credentialsAdvice = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"

// selectCredentials returns the first source that is configured. It makes no requests.
func selectCredentials(p profile, region string) (credentialSource, error) {
	id, idVariable := firstVariable("AWS_ACCESS_KEY_ID", "AWS_ACCESS_KEY")
	secret, secretVariable := firstVariable("AWS_SECRET_ACCESS_KEY", "AWS_SECRET_KEY")
	switch {
	case id != "" && secret != "":
		return credentialSource{provider: &credentials.EnvAWS{}, name: idVariable + " and " + secretVariable}, nil
	case id != "":
		return credentialSource{}, fmt.Errorf("%s is set, but AWS_SECRET_ACCESS_KEY is not: set both or neither", idVariable)
	case secret != "":
		return credentialSource{}, fmt.Errorf("%s is set, but AWS_ACCESS_KEY_ID is not: set both or neither", secretVariable)
	}

	if err := p.rejectUnsupportedCredentials(); err != nil {
		return credentialSource{}, err
	}
	if p.hasCredentials() {
		provider := &profileProvider{credentials.FileAWSCredentials{Profile: p.name}}
		return credentialSource{provider: provider, name: fmt.Sprintf("the AWS profile %q", p.name)}, nil
	}
	return selectRole(p, region)
}

// selectRole returns the role of the pod, container or host. The cases are in the order in which credentials.IAM tests them.
func selectRole(p profile, region string) (credentialSource, error) {
	_, container := firstVariable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI")
	switch {
	case os.Getenv("AWS_WEB_IDENTITY_TOKEN_FILE") != "":
		provider := &credentials.IAM{Endpoint: os.Getenv("AWS_ENDPOINT_URL_STS"), Region: region}
		return credentialSource{provider: provider, name: "the web identity in AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN"}, nil
	case os.Getenv("AWS_ROLE_ARN") != "":
		return credentialSource{}, errors.New("AWS_ROLE_ARN is not supported without AWS_WEB_IDENTITY_TOKEN_FILE: set both or neither")
	case container != "":
		return credentialSource{provider: &credentials.IAM{}, name: "the container role at " + container}, nil
	case strings.EqualFold(os.Getenv("AWS_EC2_METADATA_DISABLED"), "true"):
		return credentialSource{}, nil
	}

	endpoint, _ := p.lookup("ec2_metadata_service_endpoint", "AWS_EC2_METADATA_SERVICE_ENDPOINT")
	mode, origin := p.lookup("ec2_metadata_service_endpoint_mode", "AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE")
	if endpoint == "" && !strings.EqualFold(cmp.Or(mode, "IPv4"), "IPv4") {
		return credentialSource{}, fmt.Errorf("%s is not supported: set AWS_EC2_METADATA_SERVICE_ENDPOINT instead", origin)
	}
	return credentialSource{
		provider:     &credentials.IAM{Endpoint: strings.TrimSuffix(endpoint, "/")},
		name:         "the EC2 instance role",
		isLastResort: true,
	}, nil
}

// unsupportedCredentialKeys are the settings of a profile that select an identity which minio's client cannot obtain.
var unsupportedCredentialKeys = []string{"role_arn", "source_profile", "credential_source", "web_identity_token_file", "login_session"}

func (p profile) rejectUnsupportedCredentials() error {
	for _, key := range unsupportedCredentialKeys {
		if value, origin := p.lookup(key); value != "" {
			return fmt.Errorf("%s is not supported: use another profile with "+
				"credential_process = aws configure export-credentials --profile %s --format process", origin, p.name)
		}
	}
	return nil
}

// hasCredentials reports whether the profile is meant to provide credentials, even if its settings are incomplete.
func (p profile) hasCredentials() bool {
	for key, value := range p.settings {
		for _, prefix := range []string{"aws_access", "aws_secret", "aws_session", "sso_", "credential_process"} {
			if value != "" && strings.HasPrefix(strings.ToLower(key), prefix) {
				return true
			}
		}
	}
	return false
}

// profileProvider provides the keys, the SSO role or the credential process of a profile. It rereads keys for each request.
type profileProvider struct {
	credentials.FileAWSCredentials
}

// RetrieveWithCredContext implements credentials.Provider. It validates the files again, because they may have been edited.
func (f *profileProvider) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	p, err := loadProfile()
	if err != nil {
		return credentials.Value{}, err
	}
	if err := p.rejectUnsupportedCredentials(); err != nil {
		return credentials.Value{}, err
	}
	return f.FileAWSCredentials.RetrieveWithCredContext(cc)
}
