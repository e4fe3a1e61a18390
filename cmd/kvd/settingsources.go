package main

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/internal/suggest"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/embed"
)

// This file collects the values of settings from flags, the environment and the configuration file.

// envPrefix is the prefix of kvd's environment variables.
const envPrefix = "KVD_"

func envName(setting string) string {
	return envPrefix + strings.ToUpper(strings.ReplaceAll(setting, "-", "_"))
}

// otherEnvRE matches KVD_ variables that are not settings: scripts/cluster.sh uses some, and kvctl sets others for the
// commands that it runs.
var otherEnvRE = regexp.MustCompile(`^KVD_(CLUSTER_(DIR|PORT)|FENCES|(LOCK|QUEUE|WATCH)_.+)$`)

// serviceEnv matches the suffixes of the variables that Kubernetes sets for a service.
const serviceEnv = `(SERVICE_(HOST|PORT(_.+)?)|PORT(_[0-9]+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?)`

// serviceVariables returns an expression for the variables that Kubernetes sets in each container for services named kvd or
// kvd-*. Each service has a variable that ends with _SERVICE_HOST. Without one, a name such as KVD_LISTEN_PORT is a
// misspelled setting, not a service variable.
func serviceVariables(environ []string) *regexp.Regexp {
	names := []string{"KVD"}
	for _, kv := range environ {
		key, _, _ := strings.Cut(kv, "=")
		if name, ok := strings.CutSuffix(key, "_SERVICE_HOST"); ok && strings.HasPrefix(name, envPrefix) {
			names = append(names, regexp.QuoteMeta(name))
		}
	}
	return regexp.MustCompile(`^(` + strings.Join(names, "|") + `)_` + serviceEnv + `$`)
}

// flagValue stores the text of a flag, which is parsed later, together with values from the environment and the file.
type flagValue struct {
	text string
	kind string
}

func (f *flagValue) String() string { return f.text }
func (f *flagValue) Type() string   { return f.kind }

func (f *flagValue) Set(v string) error {
	f.text = v
	return shell.CheckUnquoted(v)
}

func addSettings(flags *pflag.FlagSet) {
	flags.SortFlags = false
	for _, s := range settings {
		flags.Var(&flagValue{kind: s.kind}, s.name, s.help())
		if s.kind == boolKind {
			flags.Lookup(s.name).NoOptDefVal = "true"
		}
	}
	flags.Var(&flagValue{kind: "FILE"}, configSetting, "YAML configuration file, with flag names as keys")
}

// resolveSettings returns the options. Flags take precedence over the environment, and the environment over the
// configuration file. The error lists all invalid settings.
func resolveSettings(flags *pflag.FlagSet, environ []string) (options, error) {
	env, err := readEnv(environ)
	if err != nil {
		return options{}, err
	}

	var file map[string]fileValue
	path := env.found[configSetting]
	if flags.Changed(configSetting) {
		path = flags.Lookup(configSetting).Value.String()
		if path == "" {
			return options{}, fmt.Errorf("--%s: %w", configSetting, errEmpty)
		}
	}
	if path != "" {
		data, err := os.ReadFile(path)
		if err != nil {
			return options{}, fmt.Errorf("read configuration: %w", err)
		}
		file, err = parseFile(path, data)
		if err != nil {
			return options{}, err
		}
	}

	o := options{
		Config:     server.Config{Settings: map[string]string{}},
		ignoredEnv: env.ignored,
	}
	var errs []error
	for _, s := range settings {
		var value, origin string
		if v, ok := file[s.name]; ok {
			value = v.text
			origin = v.origin
		}
		if v, ok := env.found[s.name]; ok {
			value = v
			origin = envName(s.name)
		}
		if flags.Changed(s.name) {
			value = flags.Lookup(s.name).Value.String()
			origin = "--" + s.name
		}
		if origin == "" {
			continue
		}

		if strings.TrimSpace(value) == "" && isSecuritySetting(s.name) {
			errs = append(errs, fmt.Errorf("%s: %w", origin, errEmpty))
		} else if err := s.set(&o, value); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", origin, err))
		}
		o.Settings[s.name] = value
	}
	if len(errs) > 0 {
		return options{}, errors.Join(errs...)
	}

	if o.AdminSocket == "" {
		o.AdminSocket = filepath.Join(cmp.Or(o.DataDir, server.DefaultDataDir), server.DefaultAdminSocket)
	}
	return o, embed.Validate(o.Config)
}

// envVariables are the environment variables whose names begin with KVD_.
type envVariables struct {
	found   map[string]string // values, keyed by setting name
	ignored []string          // variables that are not settings
}

// optionalVariables are the settings whose variable may be empty, because that means "none". Deployment templates always pass
// them: Kubernetes leaves the zone empty on a host without that label.
var optionalVariables = []string{"zone", "listen-etcd", "advertise-etcd", "listen-consul", "listen-consul-dns", "listen-zookeeper"}

// readEnv returns the settings in the environment. Other variables with the prefix KVD_, such as KVD_VERSION in an
// image, are ignored, unless they are most likely misspelled settings, which are an error.
//
// An empty variable is an error, because the default could select another data directory or cluster, or less protection.
func readEnv(environ []string) (vars envVariables, _ error) {
	names := map[string]string{envName(configSetting): configSetting}
	for _, s := range settings {
		names[envName(s.name)] = s.name
	}
	envNames := slices.Sorted(maps.Keys(names))
	services := serviceVariables(environ)

	vars.found = map[string]string{}
	var errs []error
	for _, kv := range environ {
		key, value, _ := strings.Cut(kv, "=")
		if !strings.HasPrefix(key, envPrefix) {
			continue
		}

		name, known := names[key]
		switch {
		case known && value == "" && slices.Contains(optionalVariables, name):
		// It counts as not set.
		case known && value == "":
			errs = append(errs, fmt.Errorf("%s: %w", key, errEmpty))
		case known:
			if err := shell.CheckUnquoted(value); err != nil {
				errs = append(errs, fmt.Errorf("%s: %w", key, err))
			}
			vars.found[name] = value
		case otherEnvRE.MatchString(key) || services.MatchString(key):
		// These variables belong to other tools.
		case resemblesSetting(key, envNames):
			err := fmt.Errorf("%s: unknown setting: unset it, or see 'kvd start --help' for valid names", key)
			errs = append(errs, suggest.AddSimilarName(err, key, envNames))
		default:
			vars.ignored = append(vars.ignored, key)
		}
	}
	return vars, errors.Join(errs...)
}

// resemblesSetting reports whether an unknown variable is probably a misspelling of one of envNames.
func resemblesSetting(variable string, envNames []string) bool {
	if suggest.Nearest(variable, envNames) != "" {
		return true
	}
	return slices.ContainsFunc(envNames, func(name string) bool { return firstWord(name) == firstWord(variable) })
}

// firstWord returns the first word of a variable's name, such as TLS for KVD_TLS_DIR. An operator who sets the unknown
// KVD_TLS_CERT wants TLS, and must not get a node without it.
func firstWord(variable string) string {
	word, _, _ := strings.Cut(strings.TrimPrefix(variable, envPrefix), "_")
	return word
}
