package s3

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"

	"gopkg.in/ini.v1"
)

const defaultProfile = "default"

// profile is a profile of AWS's shared config and credentials files.
type profile struct {
	name     string
	settings map[string]string
}

// loadProfile returns the profile that the environment selects. Only the default profile may be absent.
func loadProfile() (profile, error) {
	name, selectedBy := firstVariable("AWS_PROFILE", "AWS_DEFAULT_PROFILE")
	p := profile{name: cmp.Or(name, defaultProfile), settings: map[string]string{}}
	configSections := []string{"profile " + p.name}
	if p.name == defaultProfile {
		configSections = append(configSections, defaultProfile)
	}

	config := locateSharedFile("AWS_CONFIG_FILE", "config")
	inConfig, err := config.readSection(p.settings, configSections...)
	if err != nil {
		return profile{}, err
	}
	// The credentials file takes precedence.
	credentials := locateSharedFile("AWS_SHARED_CREDENTIALS_FILE", "credentials")
	inCredentials, err := credentials.readSection(p.settings, p.name)
	if err != nil {
		return profile{}, err
	}

	if !inConfig && !inCredentials && p.name != defaultProfile {
		return profile{}, fmt.Errorf("%s names the profile %q, which does not exist: add [%[2]s] to %s, or [profile %[2]s] to %[4]s",
			selectedBy, p.name, credentials.path, config.path)
	}
	return p, nil
}

// firstVariable returns the value and the name of the first environment variable that is not empty.
func firstVariable(names ...string) (value, name string) {
	for _, name := range names {
		if value := os.Getenv(name); value != "" {
			return value, name
		}
	}
	return "", ""
}

// lookup returns a setting from the environment, or else from the profile, and names its origin for error messages.
func (p profile) lookup(key string, variables ...string) (value, origin string) {
	if value, name := firstVariable(variables...); value != "" {
		return value, name
	}
	return p.settings[key], fmt.Sprintf("%s in the AWS profile %q", key, p.name)
}

// isEnabled is like lookup for a Boolean setting.
func (p profile) isEnabled(key, variable string) (enabled bool, origin string) {
	value, origin := p.lookup(key, variable)
	return strings.EqualFold(value, "true"), origin
}

// sharedFile is one of the two files that hold profiles.
type sharedFile struct {
	path      string
	isDefault bool // no environment variable names the file
}

func locateSharedFile(variable, name string) sharedFile {
	if path := os.Getenv(variable); path != "" {
		return sharedFile{path: path}
	}
	home, _ := os.UserHomeDir() // a service may have none
	return sharedFile{path: filepath.Join(cmp.Or(home, "~"), ".aws", name), isDefault: true}
}

// readSection copies the first of the named sections that exists into settings. A missing file has no sections.
func (f sharedFile) readSection(settings map[string]string, names ...string) (found bool, _ error) {
	// A service's home directory may be inaccessible, as with systemd's ProtectHome.
	if _, err := os.Stat(f.path); errors.Is(err, fs.ErrNotExist) || (err != nil && f.isDefault) {
		return false, nil
	}
	text, err := os.ReadFile(f.path)
	if err != nil {
		return false, err
	}

	file, err := ini.LoadSources(ini.LoadOptions{AllowNestedValues: true}, text)
	if err != nil {
		// The parser's error quotes a line, which may be a secret.
		return false, fmt.Errorf("%s is not a valid AWS configuration file: each line must be [PROFILE] or NAME = VALUE", f.path)
	}
	for _, name := range names {
		if section, err := file.GetSection(name); err == nil {
			maps.Copy(settings, section.KeysHash())
			return true, nil
		}
	}
	return false, nil
}
