package s3_test

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/s3"
)

// fakeAWS is a bucket, STS, a container credentials endpoint and an instance metadata service on one loopback port.
type fakeAWS struct {
	url, dir string

	mu sync.Mutex // guards the fields below
	// signers has KEY/REGION for each request to the bucket.
	signers []string
	// The next failures requests for credentials get failStatus and failBody.
	failures, failStatus int
	failBody             string
	// isPublic makes the bucket accept unsigned requests.
	isPublic bool
	// region, if set, is the only one for which the bucket accepts signatures.
	region string
}

// startAWS starts a fakeAWS. The environment has its instance role, no other credentials, and the given NAME=VALUE pairs.
// There and in the files, $URL and $DIR stand for the server and a temporary directory.
func startAWS(t *testing.T, env, config, credentials string) *fakeAWS {
	t.Helper()
	aws := &fakeAWS{dir: t.TempDir()}
	server := httptest.NewServer(aws)
	t.Cleanup(server.Close)
	aws.url = server.URL

	aws.writeFile(t, "config", config)
	credentialsFile := os.DevNull
	if credentials != "" {
		credentialsFile = "$DIR/credentials"
		aws.writeFile(t, "credentials", credentials)
	}
	aws.writeFile(t, "token", "jwt")
	aws.writeFile(t, "process", `{"Version":1,"AccessKeyId":"PROCESS","SecretAccessKey":"s"}`)
	aws.writeFile(t, "count args", `#!/bin/sh
echo run >>"$0.log"
echo '{"Version":1,"AccessKeyId":"ARGS'$#'","SecretAccessKey":"s"}'`)
	defaults := "AWS_ENDPOINT_URL=$URL AWS_REGION=env AWS_ENDPOINT_URL_STS=$URL/sts AWS_EC2_METADATA_SERVICE_ENDPOINT=$URL/ " +
		"AWS_CONFIG_FILE=$DIR/config AWS_SHARED_CREDENTIALS_FILE=" + credentialsFile + " HOME=$DIR "
	for variable := range strings.FieldsSeq(defaults + env) {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(name, aws.expand(value))
	}
	return aws
}

func (f *fakeAWS) expand(text string) string {
	return strings.NewReplacer("$URL", f.url, "$DIR", f.dir).Replace(text)
}

func (f *fakeAWS) writeFile(t *testing.T, name, text string) {
	t.Helper()
	if err := os.WriteFile(filepath.Join(f.dir, name), []byte(f.expand(text)), 0o700); err != nil {
		t.Fatal(err)
	}
}

func (f *fakeAWS) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	f.mu.Lock()
	defer f.mu.Unlock()
	const role = `{"Code":"Success","AccessKeyId":%q,"SecretAccessKey":"s","Expiration":"2999-01-01T00:00:00Z"}`

	switch path := r.URL.Path; {
	case r.URL.Query().Has("location"):
		fmt.Fprintf(w, "<LocationConstraint>%s</LocationConstraint>", f.region)
	case strings.Contains(path, "/backups"):
		_, scope, _ := strings.Cut(r.Header.Get("Authorization"), "Credential=")
		signer := "unsigned"
		if parts := strings.Split(scope, "/"); len(parts) > 2 {
			signer = parts[0] + "/" + parts[2]
		}
		f.signers = append(f.signers, signer)
		if signer == "unsigned" && !f.isPublic {
			http.Error(w, "<Error><Code>AccessDenied</Code></Error>", http.StatusForbidden)
		} else if f.region != "" && !strings.HasSuffix(signer, "/"+f.region) {
			http.Error(w, "<Error><Code>AuthorizationHeaderMalformed</Code></Error>", http.StatusBadRequest)
		}
	case f.failures > 0:
		f.failures--
		w.WriteHeader(f.failStatus)
		io.WriteString(w, f.failBody)
	case strings.HasPrefix(path, "/sts") && r.FormValue("Action") == "AssumeRole":
		io.WriteString(w, `<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>ASSUMED</AccessKeyId><SecretAccessKey>s</SecretAccessKey>`+
			`<SessionToken>t</SessionToken><Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>`)
	case strings.HasPrefix(path, "/sts"):
		io.WriteString(w, `<AssumeRoleWithWebIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><AssumeRoleWithWebIdentityResult>`+
			`<Credentials><AccessKeyId>WEB</AccessKeyId><SecretAccessKey>s</SecretAccessKey><Expiration>2999-01-01T00:00:00Z</Expiration>`+
			`</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>`)
	case path == "/container":
		fmt.Fprintf(w, role, "CONTAINER")
	case path == "/latest/api/token", path == "/latest/meta-data/iam/security-credentials/":
		w.Header().Set("X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "300")
		io.WriteString(w, "role")
	case path == "/latest/meta-data/iam/security-credentials/role":
		fmt.Fprintf(w, role, "HOST")
	default:
		http.NotFound(w, r)
	}
}

func (f *fakeAWS) fail(times, status int, body string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.failures = times
	f.failStatus = status
	f.failBody = body
}

func (f *fakeAWS) checkSigners(t *testing.T, want ...string) {
	t.Helper()
	f.mu.Lock()
	defer f.mu.Unlock()
	if !slices.Equal(f.signers, want) {
		t.Errorf("the bucket got requests from %q, want %q", f.signers, want)
	}
}

func openAndPut(t *testing.T) error {
	t.Helper()
	store, err := s3.Open("s3://backups")
	if err != nil {
		return err
	}
	return store.Put(t.Context(), "object", []byte("data"))
}

const (
	envKeys      = " AWS_ACCESS_KEY_ID=ENV AWS_SECRET_ACCESS_KEY=s "
	envWeb       = " AWS_WEB_IDENTITY_TOKEN_FILE=$DIR/token AWS_ROLE_ARN=role "
	envContainer = " AWS_CONTAINER_CREDENTIALS_FULL_URI=$URL/container "
	profileKeys  = "\naws_access_key_id = PROFILE\naws_secret_access_key = hushhush\n"
)

// TestSettings: the first configured source provides the credentials, and the environment overrides the profile.
func TestSettings(t *testing.T) {
	for _, c := range []struct{ name, env, config, credentials, want string }{
		{"environment", envKeys + envWeb + envContainer, "[default]\nrole_arn = r", "[default]" + profileKeys, "ENV/env"},
		{"default profile", envContainer, "", "[default]" + profileKeys, "PROFILE/env"},
		{"named profile", "AWS_PROFILE=p", "", "[p]" + profileKeys, "PROFILE/env"},
		{"AWS_DEFAULT_PROFILE", "AWS_DEFAULT_PROFILE=p", "[profile p]" + profileKeys, "", "PROFILE/env"},
		{"process", "", "[default]\ncredential_process = cat $DIR/process", "", "PROCESS/env"},
		{"process without arguments", "", "[default]\ncredential_process = $DIR/'count args'", "", "ARGS0/env"},
		{"quoted argument", "", "[default]\ncredential_process = $DIR/'count args' --item \"backup key\"", "", "ARGS2/env"},
		{"shell", "", "[default]\ncredential_process = sh -c 'cat $DIR/process'", "", "PROCESS/env"},
		{"profile with a dot", "AWS_PROFILE=p.backup", "[profile p.backup]\ncredential_process = cat $DIR/process",
			defaultKeys + "[p]" + profileKeys, "PROCESS/env"},
		{"hash in a value", "", "", "[default]\naws_access_key_id = A#B\naws_secret_access_key = s", "A#B/env"},
		{"names in capitals", "", "", "[default]" + strings.ToUpper(profileKeys), "PROFILE/env"},
		{"assumed role", "AWS_PROFILE=p", "[profile p]\nrole_arn = r\nsource_profile = base", "[base]" + profileKeys, "ASSUMED/env"},
		{"role with the profile's own keys", "", "[default]\nrole_arn = r", "[default]" + profileKeys, "ASSUMED/env"},
		{"web identity without a region", envWeb + "AWS_REGION=", "", "", "WEB/us-east-1"},
		{"endpoint in services", envKeys + "AWS_ENDPOINT_URL=",
			"[default]\nendpoint_url = invalid\nservices = s\n[services s]\ns3 =\n  endpoint_url = $URL", "", "ENV/env"},
		{"web identity", envWeb + envContainer, "", "[default]" + profileKeys, "WEB/env"},
		{"container", envContainer, "", "", "CONTAINER/env"},
		{"instance", "AWS_SHARED_CREDENTIALS_FILE=", "", "", "HOST/env"},
		{"profile with only a region", "AWS_PROFILE=p AWS_REGION=", "[profile p]\nregion = file", "", "HOST/file"},
		{"endpoint in the profile", envKeys + "AWS_ENDPOINT_URL=", "[default]\nendpoint_url = $URL\nregion = file", "", "ENV/env"},
		{"endpoint in both", envKeys, "[default]\nendpoint_url = invalid\nservices = s", "", "ENV/env"},
		{"nested settings", envKeys + "AWS_REGION=", "[default]\nregion = file\ns3 =\n  region = nested", "", "ENV/file"},
		{"endpoint with a path", envContainer + "AWS_ENDPOINT_URL=$URL/s3", "", "", "CONTAINER/env"},
		{"role with the host's credentials", "", "[default]\nrole_arn = r\ncredential_source = Ec2InstanceMetadata", "", "ASSUMED/env"},
		{"endpoint and FIPS", envKeys + "AWS_USE_FIPS_ENDPOINT=true", "", "", "ENV/env"},
		{"unusable home", envKeys + "AWS_CONFIG_FILE= HOME=$DIR/token", "", "", "ENV/env"},
	} {
		t.Run(c.name, func(t *testing.T) {
			aws := startAWS(t, c.env, c.config, c.credentials)
			if err := openAndPut(t); err != nil {
				t.Fatal(err)
			}
			aws.checkSigners(t, c.want)
		})
	}
}

// TestBadSettings: a setting that cannot be used is named, and neither the host's role nor an unsigned request replaces it.
func TestBadSettings(t *testing.T) {
	const noEndpoint = "AWS_ENDPOINT_URL= "
	for _, c := range []struct{ env, config, credentials, want string }{
		{"AWS_PROFILE=bsae", "", "[base]" + profileKeys, "bsae"},
		{"AWS_DEFAULT_PROFILE=bsae", "", "", `profile "bsae" does not exist`},
		{"AWS_PROFILE=bsae" + envKeys, "", "", "bsae"},
		{"AWS_DEFAULT_PROFILE=p", "[p]" + profileKeys, "", "or [profile p] to"},
		{"AWS_PROFILE=p", "[profile p]\nrole_arn = r\nsource_profile = bsae", "[base]" + profileKeys, "of profile bsae"},
		{"AWS_EC2_METADATA_DISABLED=true", "[default]\nrole_arn = r", "", `cannot get credentials from the AWS profile "default"`},
		{"", "[default]\nlogin_session = s", "", "login"},
		{"", "", "[default]\naws_access_key_id = PROFILE", "partial credentials"},
		{"", "", "[default]\naws_access_key_id = PROFILE\nhushhush\n", "partial credentials"},
		{"AWS_SHARED_CREDENTIALS_FILE=~/credentials" + envContainer, "", "[default]" + profileKeys, "change AWS_SHARED_CREDENTIALS_FILE"},
		{"", "", "[default]\naws_access_key = PROFILE\naws_secret_key = hushhush", "has no credentials"},
		{"AWS_PROFILE=p" + envContainer, "[profile p]\nregion = r", "[p]\naws_secret_key = hushhush", "to use the container role"},
		{"AWS_CONFIG_FILE=$DIR/absent", "", "", "change AWS_CONFIG_FILE"},
		{"", "[default]\ncredential_process = echo hushhush", "", "credential_process: invalid character"},
		{"", "[default]\ncredential_process = cat $DIR/absent", "", "credential_process: exit status 1"},
		{"", "[default]\nsso_start_url = u\nsso_region = r\nsso_account_id = 1\nsso_role_name = r", "", "aws sso login"},
		{"AWS_CONFIG_FILE=$DIR", "", "", "is a directory"},
		{"AWS_ACCESS_KEY_ID=ENV", "", "", "AWS_SECRET_ACCESS_KEY is not"},
		{"AWS_SECRET_ACCESS_KEY=hushhush", "", "", "AWS_ACCESS_KEY_ID is not"},
		{"AWS_ROLE_ARN=r", "", "", "without AWS_WEB_IDENTITY_TOKEN_FILE"},
		{"AWS_ROLE_ARN=r AWS_WEB_IDENTITY_TOKEN_FILE=$DIR/absent", "", "", "absent: no such file"},
		{noEndpoint, "[default]\nendpoint_url = host:9000", "", "endpoint is not a URL"},
		{noEndpoint, "[default]\nservices = s", "", "services in the AWS profile"},
		{"AWS_ENDPOINT_URL=https://localhost:0", "[default]\nca_bundle = $DIR/token", "", "CA bundle"},
	} {
		t.Run(c.want, func(t *testing.T) {
			aws := startAWS(t, c.env, c.config, c.credentials)
			err := openAndPut(t)
			if text := fmt.Sprint(err); !strings.Contains(text, c.want) || strings.Contains(text, "hushhush") {
				t.Errorf("got %v, want %q and no secret", err, c.want)
			}
			if errors.Is(err, archive.ErrStoreUnavailable) || errors.Is(err, fs.ErrNotExist) {
				t.Errorf("got %v, want neither a transient error nor a missing object", err)
			}
			aws.checkSigners(t)
		})
	}
}

// TestProcessRunsOnce: credentials without an expiry are not requested again.
func TestProcessRunsOnce(t *testing.T) {
	aws := startAWS(t, "", "[default]\ncredential_process = $DIR/'count args'", "")
	store, err := s3.Open("s3://backups")
	if err != nil {
		t.Fatal(err)
	}

	for range 3 {
		if err := store.Put(t.Context(), "object", []byte("data")); err != nil {
			t.Fatal(err)
		}
	}
	if runs, err := os.ReadFile(filepath.Join(aws.dir, "count args.log")); string(runs) != "run\n" {
		t.Errorf("the process has logged %q (%v), want one run", runs, err)
	}
}

func stsError(code string) string {
	return `<ErrorResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><Error><Code>` + code + `</Code><Message>why</Message></Error></ErrorResponse>`
}

// TestCredentialsEndpointRecovers: a brief outage of the source of the credentials goes unnoticed.
func TestCredentialsEndpointRecovers(t *testing.T) {
	for _, c := range []struct {
		env        string
		status     int
		body, want string
	}{
		{envContainer, http.StatusServiceUnavailable, "", "CONTAINER/env"},
		{envContainer, http.StatusOK, `{"AccessKeyId":`, "CONTAINER/env"},
		{envWeb, http.StatusBadGateway, "<html>", "WEB/env"},
		{envWeb, http.StatusBadRequest, stsError("Throttling"), "WEB/env"},
		{"", http.StatusTooManyRequests, "", "HOST/env"},
	} {
		t.Run(fmt.Sprint(c.want, c.status), func(t *testing.T) {
			aws := startAWS(t, c.env, "", "")
			aws.fail(2, c.status, c.body)
			if err := openAndPut(t); err != nil {
				t.Fatal(err)
			}
			aws.checkSigners(t, c.want)
		})
	}
}

// TestCredentialsEndpointFails: the error has the source's response and says whether to keep retrying. The bucket gets no
// request until the source works again.
func TestCredentialsEndpointFails(t *testing.T) {
	for _, c := range []struct {
		env          string
		status       int
		body         string
		wantErr      error
		want, signer string
	}{
		{envContainer, http.StatusServiceUnavailable, "", archive.ErrStoreUnavailable, "container role: 503", "CONTAINER/env"},
		{envContainer, http.StatusOK, `{"Expiration":"2999-01-01T00:00:00Z"}`, archive.ErrStoreDenied, "is missing", "CONTAINER/env"},
		{envWeb, http.StatusForbidden, stsError("AccessDenied"), archive.ErrStoreDenied, "AccessDenied: why", "WEB/env"},
		{"AWS_ENDPOINT_URL=$URL/s3", http.StatusForbidden, "", archive.ErrStoreDenied, "instance role: 403", "HOST/env"},
	} {
		t.Run(c.want, func(t *testing.T) {
			aws := startAWS(t, c.env, "", "")
			aws.fail(1000, c.status, c.body)
			store, err := s3.Open("s3://backups")
			if err != nil {
				t.Fatal(err)
			}
			if _, err := store.Get(t.Context(), "object"); !errors.Is(err, c.wantErr) || !strings.Contains(err.Error(), c.want) {
				t.Errorf("got %v, want %v with %q", err, c.wantErr, c.want)
			}
			aws.checkSigners(t)

			aws.fail(0, 0, "")
			if err := store.Put(t.Context(), "object", []byte("data")); err != nil {
				t.Fatal(err)
			}
			aws.checkSigners(t, c.signer)
		})
	}
}

// TestProfileBreaks: a store keeps to its profile if the file is emptied, edited or deleted while the store is open.
func TestProfileBreaks(t *testing.T) {
	aws := startAWS(t, "AWS_SHARED_CREDENTIALS_FILE=", "", "")
	if err := os.Mkdir(filepath.Join(aws.dir, ".aws"), 0o700); err != nil {
		t.Fatal(err)
	}
	aws.writeFile(t, ".aws/credentials", "[default]"+profileKeys)
	store, err := s3.Open("s3://backups")
	if err != nil {
		t.Fatal(err)
	}

	for _, text := range []string{"", "# no profiles", "[default]\n", "[default]\nhushhush\n", "[default]\nrole_arn = r\nsource_profile = absent"} {
		aws.writeFile(t, ".aws/credentials", text)
		if _, err := store.List(t.Context(), ""); !errors.Is(err, archive.ErrStoreDenied) || strings.Contains(err.Error(), "hushhush") {
			t.Errorf("%q: got %v, want ErrStoreDenied without the secret", text, err)
		}
	}

	if err := os.Remove(filepath.Join(aws.dir, ".aws", "credentials")); err != nil {
		t.Fatal(err)
	}
	if _, err := store.List(t.Context(), ""); !errors.Is(err, archive.ErrStoreDenied) {
		t.Errorf("without the file: got %v, want ErrStoreDenied", err)
	}
	aws.checkSigners(t)
}

// TestNoCredentials: a host without any credentials can use a public bucket. If the bucket is private, the error says what is
// missing, and is not mistaken for an outage.
func TestNoCredentials(t *testing.T) {
	hangUp := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }))
	defer hangUp.Close()
	noRole := httptest.NewServer(http.NotFoundHandler())
	defer noRole.Close()

	for name, env := range map[string]string{
		"no metadata service":  "AWS_EC2_METADATA_SERVICE_ENDPOINT=" + hangUp.URL,
		"no role":              "AWS_EC2_METADATA_SERVICE_ENDPOINT=" + noRole.URL,
		"disabled":             "AWS_EC2_METADATA_DISABLED=true",
		"endpoint with a path": "AWS_EC2_METADATA_DISABLED=true AWS_ENDPOINT_URL=$URL/s3",
	} {
		t.Run(name, func(t *testing.T) {
			startAWS(t, env, "", "")
			if err := openAndPut(t); !errors.Is(err, archive.ErrStoreDenied) || !strings.Contains(err.Error(), "no S3 credentials are configured") {
				t.Errorf("private bucket: got %v, want advice to configure credentials", err)
			}

			aws := startAWS(t, env, "", "")
			aws.isPublic = true
			if err := openAndPut(t); err != nil {
				t.Errorf("public bucket: %v", err)
			}
			aws.checkSigners(t, "unsigned")
		})
	}
}

// TestBucketOutsideProfileRegion: the region of a profile is only a default, so a bucket elsewhere stays usable.
func TestBucketOutsideProfileRegion(t *testing.T) {
	aws := startAWS(t, envKeys+"AWS_REGION=", "[default]\nregion = file", "")
	aws.region = "bucket"
	store, err := s3.Open("s3://backups")
	if err != nil {
		t.Fatal(err)
	}

	for range 2 {
		if err := store.Put(t.Context(), "object", []byte("data")); err != nil {
			t.Fatal(err)
		}
	}
	aws.checkSigners(t, "ENV/file", "ENV/bucket", "ENV/bucket")
}

// TestWrongRegion: if the configured region is not the bucket's, the error names the right one.
func TestWrongRegion(t *testing.T) {
	startStore(t, func(http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			http.Error(w, "<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-west-1</Region></Error>", http.StatusBadRequest)
		})
	})
	if err := openAndPut(t); !strings.Contains(fmt.Sprint(err), "set AWS_REGION to eu-west-1") {
		t.Errorf("got %v, want the bucket's region", err)
	}
}
