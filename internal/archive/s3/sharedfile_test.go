package s3_test

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/archive"
)

const defaultKeys = "[default]" + profileKeys

func utf16(ascii string) string {
	return "\xff\xfe" + strings.Join(strings.Split(ascii, ""), "\x00") + "\x00"
}

// wantRejection checks that a put fails permanently, names the cause and no secret, and uses no other identity.
func wantRejection(t *testing.T, aws *fakeAWS, want string) {
	t.Helper()
	err := openAndPut(t)
	if text := fmt.Sprint(err); !strings.Contains(text, want) || strings.Contains(text, "hushhush") {
		t.Errorf("got %v, want %q and no secret", err, want)
	}
	if errors.Is(err, archive.ErrStoreUnavailable) {
		t.Errorf("got %v, want an error that is not retried", err)
	}
	aws.checkSigners(t)
}

// TestSkippedCredentials: credentials that the SDK would skip are an error, although the host has a role.
func TestSkippedCredentials(t *testing.T) {
	const noKeys = `has no credentials for the AWS profile "default"`
	for _, c := range []struct{ name, env, config, credentials, want string }{
		{"byte order mark", "", "", "\ufeff" + defaultKeys, "byte order mark"},
		{"byte order mark in a named profile", "AWS_PROFILE=p", "", "\ufeff[p]" + profileKeys, "byte order mark"},
		{"concatenated files", "", "", defaultKeys + "\ufeff[p]\naws_access_key_id = OTHER", "second access key"},
		{"byte order mark in the config", "", "\ufeff[default]\nrole_arn = r", defaultKeys, "config begins with a byte order mark"},
		{"byte order mark in a source profile", "", "[default]\nrole_arn = r\nsource_profile = p", "\ufeff[p]" + profileKeys, "byte order mark"},
		{"UTF-16", "", "", utf16(defaultKeys), "as UTF-8"},
		{"UTF-16 config", "", utf16(defaultKeys), "", "as UTF-8"},
		{"carriage returns", "", "", strings.ReplaceAll(defaultKeys, "\n", "\r"), noKeys},
		{"carriage returns and a newline", "", "", strings.ReplaceAll(defaultKeys, "\n", "\r") + "\n", noKeys},
		{"no header", "", "", profileKeys, noKeys},
		{"no header before another profile", "", "", profileKeys + "[p]" + profileKeys, noKeys},
		{"no header of the next profile", "", "", defaultKeys + profileKeys, "second access key"},
		{"no header after a source profile", "", "[default]\nrole_arn = r\nsource_profile = p", "[p]" + profileKeys + profileKeys, "second access key"},
		{"no header after another profile", "", "", "[p]" + profileKeys + profileKeys, noKeys},
		{"unopened header", "", "", "[p]\nregion = r\ndefault]" + profileKeys, noKeys},
		{"no header in the config", "", "role_arn = r", "", `has no AWS profile "default"`},
		{"CSV from the console", "", "", "Access key ID,Secret access key\nPROFILE,hushhush\n", noKeys},
		{"header of a config file", "", "", "[profile default]" + profileKeys, "replace it with [default]"},
		{"header of a credentials file", "AWS_PROFILE=p", "[p]\nrole_arn = r", "[p]" + profileKeys, "replace it with [profile p]"},
		{"header in capitals", "", "", "[Default]" + profileKeys, noKeys},
		{"header of another profile", "", "[default]\nregion = r", "[other]" + profileKeys, noKeys},
		{"invisible character in the header", "", "", "[default\u200b]" + profileKeys, noKeys},
		{"wrong header of a named profile", "AWS_PROFILE=p", "[profile p]\nregion = r", "[profile p]" + profileKeys, "replace it with [p]"},
		{"unclosed header", "", "", "[default" + profileKeys, noKeys},
		{"one line", "", "", strings.ReplaceAll(defaultKeys, "\n", " "), noKeys},
		{"blank", "", "", "\n", noKeys},
		{"continued key", "", "", "[default]\naws_secret_access_key = hushhush\naws_access_key_id = A\n  B", "contains a line break"},
		{"continued region", "AWS_REGION=", "[default]\nregion = a\n  b", defaultKeys, "invalid input region"},
	} {
		t.Run(c.name, func(t *testing.T) { wantRejection(t, startAWS(t, c.env, c.config, c.credentials), c.want) })
	}

	t.Run("empty", func(t *testing.T) {
		aws := startAWS(t, envContainer, "", defaultKeys)
		aws.writeFile(t, "credentials", "")
		wantRejection(t, aws, noKeys)
	})
}

// TestHarmlessFlaws: a flaw that hides no credentials of the selected profile is no error.
func TestHarmlessFlaws(t *testing.T) {
	for _, c := range []struct{ name, env, config, credentials, want string }{
		{"CRLF", "", "", strings.ReplaceAll(defaultKeys, "\n", "\r\n"), "PROFILE/env"},
		{"wrong header of another profile", "", "", defaultKeys + "[profile p]" + profileKeys, "PROFILE/env"},
		{"repeated setting", "", "[default]\nregion = a\nregion = b", defaultKeys, "PROFILE/env"},
		{"title", "", "", "My keys\n" + defaultKeys, "PROFILE/env"},
		{"config without a header", "", "region = file", defaultKeys, "PROFILE/env"},
		{"keys in the environment", envKeys, "", utf16(defaultKeys), "ENV/env"},
		{"blank file and keys in the config", "", defaultKeys, "\n", "PROFILE/env"},
		{"keys in the config, and other profiles", "", defaultKeys, "[other]\naws_access_key_id = OTHER\naws_secret_access_key = s", "PROFILE/env"},
		{"process, and other profiles", "AWS_PROFILE=p", "[profile p]\ncredential_process = cat $DIR/process", "[other]" + profileKeys, "PROCESS/env"},
		{"null device", "AWS_SHARED_CREDENTIALS_FILE=" + os.DevNull, "", "", "HOST/env"},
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

// TestLineBreaksInVariables: a key works with the newline that echo adds. Any other line break is named, and not retried.
func TestLineBreaksInVariables(t *testing.T) {
	for _, c := range []struct{ variable, value, wantErr string }{
		{"AWS_ACCESS_KEY_ID", "ENV\n", ""},
		{"AWS_ACCESS_KEY_ID", "ENV\r\n", ""},
		{"AWS_SESSION_TOKEN", "hushhush\n", ""},
		{"AWS_SESSION_TOKEN", "hushhush\nhushhush", "session token contains a line break"},
		{"AWS_REGION", "env\n", "invalid input region"},
	} {
		t.Run(c.variable, func(t *testing.T) {
			aws := startAWS(t, envKeys, "", "")
			t.Setenv(c.variable, c.value)
			if c.wantErr != "" {
				wantRejection(t, aws, c.wantErr)
				return
			}
			if err := openAndPut(t); err != nil {
				t.Fatal(err)
			}
			aws.checkSigners(t, "ENV/env")
		})
	}

	t.Run("source of a role", func(t *testing.T) {
		aws := startAWS(t, "", "[default]\nrole_arn = r", "[default]\naws_secret_access_key = hushhush\naws_access_key_id = A\n  B")
		wantRejection(t, aws, "contains a line break")
	})
}
