package s3

import (
	"bytes"
	"cmp"
	"fmt"
	"os"
	"regexp"
	"strings"

	"github.com/aws/aws-sdk-go-v2/config"
)

// The SDK silently skips the lines of a shared file that it does not understand, and then uses the next source of credentials.
// The checks in this file find skipped lines that were meant for the selected profile. Their errors never quote a line,
// because it may contain a secret.

const (
	byteOrderMark  = "\ufeff"
	defaultProfile = config.DefaultSharedConfigProfile
)

var (
	// headerRE matches what the SDK takes for the header of a section.
	headerRE = regexp.MustCompile(`^\[([^#;]*)\]\s*([#;].*)?$`)
	// bareReturnRE matches a carriage return that separates two lines, which the SDK takes for one.
	bareReturnRE = regexp.MustCompile(`\r[ \t]*\S`)
	// defaultTypoRE matches common misspellings of "default". Any other name may be another profile.
	defaultTypoRE = regexp.MustCompile(`^(defualt|defalut|deafult|defaut|defult|defalt|dafault|defaults)$`) //nolint:misspell // it finds these typos
	// invisibleRE matches characters such as a zero-width space, which come along when text is copied from a web page.
	invisibleRE = regexp.MustCompile(`\p{Cf}`)
	// identityRE matches the settings that select an identity.
	identityRE = regexp.MustCompile(`(?i)access_key|role_arn|credential_process|sso_|login_session`)
	// keyIDRE matches the setting that every set of keys has once.
	keyIDRE = regexp.MustCompile(`(?i)^aws_access_key_id\s*[=:]`)
	// halfHeaderRE matches a header without its opening bracket.
	halfHeaderRE = regexp.MustCompile(`^[\w .-]+\]$`)
)

type sharedFiles struct{ config, credentials *sharedFile }

func readSharedFiles(configPath, credentialsPath string) (files sharedFiles, err error) {
	files.config, err = readSharedFile(configPath, "AWS_CONFIG_FILE", true /* isConfig */)
	if err != nil {
		return files, err
	}
	files.credentials, err = readSharedFile(credentialsPath, "AWS_SHARED_CREDENTIALS_FILE", false /* isConfig */)
	return files, err
}

// check applies a check to both files, unless the environment provides the identity.
func (f sharedFiles) check(env *config.EnvConfig, check func(file *sharedFile, profile string) error) error {
	if env.Credentials.HasKeys() || env.WebIdentityTokenFilePath != "" {
		return nil
	}
	profile := cmp.Or(env.SharedConfigProfile, defaultProfile)
	return cmp.Or(check(f.credentials, profile), check(f.config, profile))
}

// explainMissing returns why the SDK has not found the source profile of a role, or nil.
func (f sharedFiles) explainMissing(profile string) error {
	return cmp.Or(
		f.credentials.checkSyntax(profile), f.credentials.checkHeader(profile),
		f.config.checkSyntax(profile), f.config.checkHeader(profile))
}

// sharedFile is AWS's config file or credentials file.
type sharedFile struct {
	path, variable string
	isConfig       bool

	isEmpty   bool  // it is a regular file that contains only whitespace
	encoding  error // why the SDK cannot split it into lines
	preamble  section
	sections  []section
	badHeader int // the first line that is meant as a header but is not one, or 0
}

// section is a header and the lines that follow it.
type section struct {
	line        int // the first one, or 0 for an empty preamble
	name        string
	hasMark     bool // the header follows a byte order mark, so the SDK does not see it
	hasIdentity bool
	keyIDLines  []int // a second one probably belongs to another profile, and the SDK uses the last
}

// readSharedFile reads a file. Unless the variable names it, it may be absent, or in a home directory that is inaccessible, as
// with systemd's ProtectHome.
func readSharedFile(path, variable string, isConfig bool) (*sharedFile, error) {
	f := &sharedFile{path: path, variable: variable, isConfig: isConfig}
	info, statErr := os.Stat(path)
	if statErr != nil && os.Getenv(variable) == "" {
		return f, nil
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, &credentialsError{message: fmt.Sprintf("%v: make the file readable, or change %s", err, variable)}
	}

	text := strings.TrimSpace(strings.TrimPrefix(string(data), byteOrderMark))
	f.isEmpty = text == "" && statErr == nil && info.Mode().IsRegular()
	switch {
	case bytes.IndexByte(data, 0) >= 0:
		f.encoding = fmt.Errorf("%s is UTF-16 or binary: save it as UTF-8 without a byte order mark", path)
	case bareReturnRE.MatchString(text):
		f.encoding = fmt.Errorf("a line of %s ends with a bare carriage return: save the file with LF or CRLF line endings", path)
	default:
		f.parse(string(data))
	}
	return f, nil
}

func (f *sharedFile) parse(text string) {
	current := &f.preamble
	for i, line := range strings.Split(text, "\n") {
		line, hasMark := strings.CutPrefix(line, byteOrderMark)
		line = strings.TrimSpace(line)
		header := headerRE.FindStringSubmatch(line)
		switch {
		case line == "" || line[0] == '#' || line[0] == ';':
			continue
		case header != nil:
			f.sections = append(f.sections, section{name: strings.Join(strings.Fields(header[1]), " "), hasMark: hasMark})
			current = &f.sections[len(f.sections)-1]
		case (line[0] == '[' || halfHeaderRE.MatchString(line)) && f.badHeader == 0:
			f.badHeader = i + 1
		case keyIDRE.MatchString(line):
			current.keyIDLines = append(current.keyIDLines, i+1)
		}

		if current.line == 0 {
			current.line = i + 1
		}
		current.hasIdentity = current.hasIdentity || identityRE.MatchString(line)
	}
}

// header returns the name of a profile's section.
func (f *sharedFile) header(profile string) string {
	if f.isConfig && profile != defaultProfile {
		return "profile " + profile
	}
	return profile
}

// isSectionOf reports whether the SDK takes a section of this name for the profile.
func (f *sharedFile) isSectionOf(name, profile string) bool {
	return name == f.header(profile) || (f.isConfig && name == "profile "+profile)
}

// checkSyntax returns an error if the SDK skips the section of a profile, or merges it with another one.
func (f *sharedFile) checkSyntax(profile string) error {
	if f.encoding != nil {
		return f.encoding
	}
	if f.badHeader != 0 {
		return fmt.Errorf("line %d of %s is not a valid header: write [NAME] on a line of its own", f.badHeader, f.path)
	}

	for i, s := range f.sections {
		isMerged := i > 0 && f.isSectionOf(f.sections[i-1].name, profile)
		if s.hasMark && (isMerged || f.isSectionOf(s.name, profile)) {
			return fmt.Errorf("line %d of %s begins with a byte order mark: save the file as UTF-8 without one", s.line, f.path)
		}
		if len(s.keyIDLines) > 1 && f.isSectionOf(s.name, profile) {
			return f.secondKeyError(s)
		}
	}
	return nil
}

// checkHeader returns an error if the file lacks a profile, but has credentials that were probably meant for it.
func (f *sharedFile) checkHeader(profile string) error {
	for _, s := range f.sections {
		if f.isSectionOf(s.name, profile) {
			return nil
		}
	}

	want := f.header(profile)
	for _, s := range f.sections {
		name := strings.Trim(strings.TrimPrefix(strings.ToLower(invisibleRE.ReplaceAllString(s.name, "")), "profile "), `"'`)
		isMisspelled := name == strings.ToLower(profile) || (profile == defaultProfile && defaultTypoRE.MatchString(name))
		if s.hasIdentity && isMisspelled {
			return fmt.Errorf("line %d of %s has the wrong header: replace it with [%s]", s.line, f.path, want)
		}
		if len(s.keyIDLines) > 1 && profile == defaultProfile {
			return f.secondKeyError(s)
		}
	}
	isOnlyText := f.preamble.line != 0 && len(f.sections) == 0 && !f.isConfig
	if profile == defaultProfile && (f.preamble.hasIdentity || isOnlyText) {
		return fmt.Errorf("line %d of %s belongs to no profile: begin the file with [%s], followed by settings such as aws_access_key_id = ID",
			f.preamble.line, f.path, want)
	}
	return nil
}

func (f *sharedFile) secondKeyError(s section) error {
	return fmt.Errorf("line %d of %s has a second access key in one profile: add the missing header, or remove one of the keys",
		s.keyIDLines[1], f.path)
}

// checkNotEmpty rejects an empty file, which a failed copy or a missing secret leaves behind.
func (f *sharedFile) checkNotEmpty(fallback string) error {
	if !f.isEmpty {
		return nil
	}
	return fmt.Errorf("%s is empty: add credentials to it, or set %s=%s to use %s", f.path, f.variable, os.DevNull, fallback)
}
