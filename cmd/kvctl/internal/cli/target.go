package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc/credentials"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/contexts"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/internal/shell"
)

// Environment variables for the flags that select the cluster and the user.
const (
	endpointsEnv = "KVCTL_ENDPOINTS"
	contextEnv   = "KVCTL_CONTEXT"
	configEnv    = "KVCTL_CONFIG"
	tlsDirEnv    = "KVCTL_TLS_DIR"
	caEnv        = "KVCTL_CA"
	tokenEnv     = "KVCTL_TOKEN" // the token itself
	tokenFileEnv = "KVCTL_TOKEN_FILE"
)

// target holds the endpoints and credentials of the selected cluster.
type target struct {
	contexts.Context
	// token comes only from the environment, because command-line arguments are visible to other users.
	token string
}

// targetFlags are the global flags for the target.
type targetFlags struct {
	fromFlags contexts.Context
	context   string
	// contextErr is the error from loading the context, or for an empty setting. It is deferred until Configure, so that commands
	// that need no cluster still work.
	contextErr error
	// contextsReadErr is the error from reading the contexts file when the endpoints are known without it. It is reported only
	// if authentication fails.
	contextsReadErr error
	contextsFile    string   // contexts file, if one of its contexts is used
	exposedFiles    []string // files with secrets that other users can read
	// tokenFileOptional is set if the token file comes from the environment and may not exist yet: a pod may have the
	// variable before there are users and tokens.
	tokenFileOptional bool
	warnings          io.Writer
	// CommandPrefix is "kvctl" with these flags as the user gave them, quoted for a shell. Commands in messages begin with it, so
	// that they reach the same cluster.
	CommandPrefix string
	target
}

func (f *targetFlags) addFlags(root *cobra.Command, warn io.Writer) {
	f.warnings = warn
	flags := root.PersistentFlags()
	flags.StringSliceVar(&f.fromFlags.Endpoints, "endpoints", nil,
		"node client `addresses`; any one live node is sufficient (env "+endpointsEnv+", default "+defaultEndpoint+")")
	flags.StringVar(&f.context, "context", "", "`name` of the context to use; see 'kvctl context' (env "+contextEnv+")")
	flags.StringVar(&f.fromFlags.CA, "ca", "",
		"connect over TLS and verify nodes with this CA certificate `file` (env "+caEnv+")")
	flags.StringVar(&f.fromFlags.TLSDir, "tls-dir", "",
		"`directory` containing ca.crt, tls.crt and tls.key for mutual TLS (env "+tlsDirEnv+")")
	flags.StringVar(&f.fromFlags.TokenFile, "token-file", "",
		"`file` containing the authentication token (env "+tokenFileEnv+", or "+tokenEnv+" for the token itself)")
}

// resolve determines the target. The endpoints, the TLS files and the token each come from the first source that sets them:
//
//  1. Flags such as --endpoints.
//  2. The context that --context selects. A context is a named set of these settings in the user's contexts file.
//  3. Environment variables such as KVCTL_ENDPOINTS.
//  4. Without --context, the context that KVCTL_CONTEXT selects, or else the file's current context.
//
// So with only --endpoints, kvctl still uses the CA and token of the current context, and the CA verifies that the endpoints
// belong to its cluster. If the context has no CA, or another CA is given, useContext withholds the token.
func (f *targetFlags) resolve(flags *pflag.FlagSet, env map[string]string) error {
	for _, name := range []string{endpointsEnv, contextEnv, tlsDirEnv, caEnv, tokenEnv, tokenFileEnv} {
		if err := shell.CheckUnquoted(env[name]); err != nil {
			return Usagef("%s: %w", name, err)
		}
	}
	if f.fromFlags.CA != "" && f.fromFlags.TLSDir != "" {
		return Usagef("--ca and --tls-dir are mutually exclusive: the directory includes its own ca.crt")
	}

	f.setCommandPrefix(flags)
	f.target = target{Context: f.fromFlags}
	if f.context != "" {
		f.useContext(f.context, env)
	}

	if err := f.useEnvironment(env); err != nil {
		return err
	}

	// An empty variable disables contexts, while an unset one selects the current context.
	explicit := f.target
	usesContexts := !flags.Changed("context") && !isEmptyVariable(env, contextEnv)
	if usesContexts {
		f.useContext(env[contextEnv], env)
	}

	f.tokenFileOptional = f.fromFlags.TokenFile == "" && f.TokenFile != "" && f.TokenFile == env[tokenFileEnv]
	used := f.Context
	if f.tokenFileOptional {
		// Skip the warning: Kubernetes makes secrets group-readable.
		used.TokenFile = ""
	}
	f.exposedFiles = contexts.ReadableByOthers(f.contextsFile, used)

	endpoints, err := parseEndpoints(f.Endpoints)
	f.Endpoints = endpoints
	if f.UsesSocket() { // a socket needs no credentials, so their files may be missing
		f.target = target{Context: contexts.Context{Endpoints: endpoints}}
		f.contextErr = nil
		f.exposedFiles = nil
		f.tokenFileOptional = false
	}
	if err := f.checkEmptySettings(flags, env, explicit); err != nil {
		f.contextErr = err
	}
	return err
}

// checkEmptySettings returns an error if kvctl would replace an empty value, such as that of an unset shell variable, with
// another cluster, another user or plaintext. explicit is the target without the current context.
func (f *targetFlags) checkEmptySettings(flags *pflag.FlagSet, env map[string]string, explicit target) error {
	if flags.Changed("endpoints") && !hasEndpoint(f.fromFlags.Endpoints) {
		return Usagef("--endpoints is empty: specify a value or omit the flag")
	}

	var unresolved []string // the variables for settings that no other source has named
	if !hasEndpoint(explicit.Endpoints) {
		if flags.Changed("context") && f.context == "" {
			return Usagef("--context is empty: specify a value or --endpoints, or omit the flag")
		}
		if value, isSet := env[endpointsEnv]; isSet && !hasEndpoint(strings.Split(value, ",")) {
			return emptyVariableError(endpointsEnv)
		}
		if !flags.Changed("context") {
			unresolved = append(unresolved, contextEnv)
		}
	}
	if explicit.CA == "" && explicit.TLSDir == "" && !f.UsesSocket() {
		unresolved = append(unresolved, caEnv, tlsDirEnv)
	}
	// Without the context's token, the caller is just unauthenticated.
	if f.TokenFile != "" && explicit.TokenFile == "" {
		unresolved = append(unresolved, tokenEnv, tokenFileEnv)
	}

	for _, name := range unresolved {
		if isEmptyVariable(env, name) {
			return emptyVariableError(name)
		}
	}
	return nil
}

func hasEndpoint(list []string) bool {
	return slices.ContainsFunc(list, func(endpoint string) bool { return strings.TrimSpace(endpoint) != "" })
}

func isEmptyVariable(env map[string]string, name string) bool {
	value, isSet := env[name]
	return isSet && value == ""
}

func emptyVariableError(name string) error {
	return Usagef("%s is empty: set a value or unset it", name)
}

// setCommandPrefix builds CommandPrefix from the flags that the user gave.
func (f *targetFlags) setCommandPrefix(flags *pflag.FlagSet) {
	f.CommandPrefix = "kvctl"
	flags.Visit(func(flag *pflag.Flag) {
		switch flag.Name {
		case "endpoints":
			f.CommandPrefix += " --endpoints " + shell.Quote(strings.Join(f.fromFlags.Endpoints, ","))
		case "context", "ca", "tls-dir", "token-file":
			f.CommandPrefix += " --" + flag.Name + " " + shell.Quote(flag.Value.String())
		}
	})
}

// useEnvironment fills the target's unset fields from environment variables.
func (f *targetFlags) useEnvironment(env map[string]string) error {
	fromEnv := contexts.Context{CA: env[caEnv], TLSDir: env[tlsDirEnv], TokenFile: env[tokenFileEnv]}
	if env[endpointsEnv] != "" {
		fromEnv.Endpoints = strings.Split(env[endpointsEnv], ",")
	}
	if fromEnv.CA != "" && fromEnv.TLSDir != "" {
		return Usagef("%s and %s are mutually exclusive: the directory includes its own ca.crt", caEnv, tlsDirEnv)
	}

	if f.TokenFile == "" && env[tokenEnv] != "" {
		f.token = env[tokenEnv]
	}
	f.fillFrom(fromEnv)
	return nil
}

// UsesSocket reports whether all endpoints are Unix sockets, which need no credentials but reach only their own node.
func (t *target) UsesSocket() bool {
	isNetworkAddr := func(endpoint string) bool { return !strings.HasPrefix(endpoint, "unix:") }
	return len(t.Endpoints) > 0 && !slices.ContainsFunc(t.Endpoints, isNetworkAddr)
}

// explainLogin annotates an authentication or TLS error if its likely cause is an unreadable config or token file.
func (f *targetFlags) explainLogin(err error) error {
	if f.contextsReadErr != nil && IsAnyError(err, client.ErrUnauthenticated, secure.ErrTLSRequired, secure.ErrTokenInClear) {
		return fmt.Errorf("%w (cannot read the config file, which may specify the CA and token: %s)", err, f.contextsReadErr.Error())
	}
	if !f.tokenFileOptional || !errors.Is(err, client.ErrUnauthenticated) {
		return err
	}
	if _, statErr := os.Stat(f.TokenFile); !errors.Is(statErr, fs.ErrNotExist) {
		return err
	}
	return fmt.Errorf("%w: token file %s (from %s) does not exist", err, f.TokenFile, tokenFileEnv)
}

// useContext adds the settings of a context to the target. An empty name selects the current context, if there is one.
func (f *targetFlags) useContext(name string, env map[string]string) {
	file, err := LoadContexts(env)
	noCurrent := err == nil && file.Current == ""
	noDefault := noCurrent || errors.Is(err, contexts.ErrNoHome)
	if name == "" && noDefault {
		return
	}

	var settings contexts.Context
	if err == nil {
		settings, err = file.Context(name)
	}
	optional := name == "" && len(f.Endpoints) > 0
	if optional && IsErrorType[*unreadableContextsError](err) {
		f.contextsReadErr = err
		return
	}
	if err != nil {
		f.contextErr = err
		return
	}

	// Never send the context's token to a different cluster.
	contextCA := settings.CA + settings.TLSDir
	givenCA := f.CA + f.TLSDir
	overridesCA := givenCA != "" && givenCA != contextCA
	unverifiedEndpoints := contextCA == "" && len(f.Endpoints) > 0
	if overridesCA || unverifiedEndpoints {
		settings.TokenFile = ""
	}
	f.contextsFile = file.Path
	f.fillFrom(settings)
}

// fillFrom copies settings from c into the target's unset fields.
func (t *target) fillFrom(c contexts.Context) {
	if len(t.Endpoints) == 0 {
		t.Endpoints = c.Endpoints
	}
	if t.CA == "" && t.TLSDir == "" {
		t.CA, t.TLSDir = c.CA, c.TLSDir
	}
	if t.TokenFile == "" && t.token == "" {
		t.TokenFile = c.TokenFile
	}
}

// LoadContexts reads the contexts file that the environment selects.
func LoadContexts(env map[string]string) (*contexts.File, error) {
	if isEmptyVariable(env, configEnv) {
		return nil, emptyVariableError(configEnv)
	}
	getenv := func(name string) string { return env[name] }
	path, err := contexts.Path(getenv)
	if err != nil {
		return nil, err
	}
	file, err := contexts.Load(path, getenv)
	if IsErrorType[*fs.PathError](err) {
		err = &unreadableContextsError{err}
	}
	return file, err
}

// unreadableContextsError is returned if the contexts file cannot be read, for example because a process has dropped
// its privileges but kept the HOME of another user.
type unreadableContextsError struct{ err error }

func (e *unreadableContextsError) Error() string { return e.err.Error() }
func (e *unreadableContextsError) Unwrap() error { return e.err }

// TargetError reports a problem with one of the target's files, such as a certificate or token.
type TargetError struct{ Err error }

func (e *TargetError) Error() string { return e.Err.Error() }
func (e *TargetError) Unwrap() error { return e.Err }

// Configure copies the target to a client's configuration, and warns about exposed files and expiring certificates.
func (f *targetFlags) Configure(cfg *client.Config) error {
	for _, name := range f.exposedFiles {
		fmt.Fprintf(f.warnings, "kvctl: %s is readable by other users: %s\n", name, shell.Command("chmod 600", name))
	}
	f.exposedFiles = nil

	cfg.Logger = ClientLogger(f.warnings)
	cfg.Endpoints = f.Endpoints
	cfg.TLSDir = f.TLSDir + f.CA // one of them is empty
	cfg.Token = f.token
	cfg.TokenFile = f.TokenFile
	cfg.TokenFileOptional = f.tokenFileOptional
	return f.contextErr
}

// Credentials returns the credentials for a gRPC connection without a client. done releases them.
func (f *targetFlags) Credentials() (_ credentials.TransportCredentials, done func(), _ error) {
	var cfg client.Config
	if err := f.Configure(&cfg); err != nil || cfg.TLSDir == "" {
		return grpctls.ClientCredentials(nil), func() {}, err
	}
	src, err := secure.Open(secure.Config{Read: secure.DirReader(cfg.TLSDir)})
	if err != nil {
		return nil, nil, &TargetError{err}
	}
	return grpctls.ClientCredentials(src.ConfigToServer), src.Close, nil
}

// ReadToken returns the token of the target, or an empty string if it has none.
func (f *targetFlags) ReadToken() (string, error) {
	if f.TokenFile == "" {
		return f.token, nil
	}
	token, err := secure.ReadToken(f.TokenFile)
	missingButOptional := f.tokenFileOptional && errors.Is(err, fs.ErrNotExist)
	if err != nil && !missingButOptional {
		return "", &TargetError{err}
	}
	return token, nil
}

// ContextConfig returns the client configuration for a context, regardless of the flags for the target.
func (a *App) ContextConfig(name string) (client.Config, error) {
	flags := targetFlags{warnings: a.Stderr}
	flags.useContext(name, a.Env)
	endpoints, err := parseEndpoints(flags.Endpoints)
	if err != nil {
		return client.Config{}, err
	}
	flags.Endpoints = endpoints

	cfg := client.Config{Timeout: DefaultTimeout}
	err = flags.Configure(&cfg)
	return cfg, err
}

// environmentVariables returns the environment variables for another kvctl with the same target.
func (t *target) environmentVariables() map[string]string {
	return map[string]string{ // the empty KVCTL_CONTEXT selects no context
		endpointsEnv: strings.Join(t.Endpoints, ","),
		contextEnv:   "",
		caEnv:        t.CA,
		tlsDirEnv:    t.TLSDir,
		tokenEnv:     t.token,
		tokenFileEnv: t.TokenFile,
	}
}

// TargetName returns the name of this cluster for messages and metrics: its context, or else its first endpoint.
func (a *App) TargetName() string {
	if name := cmp.Or(a.context, a.Env[contextEnv]); name != "" {
		return name
	}
	file, err := LoadContexts(a.Env)
	hasCurrent := err == nil && file.Current != ""
	overridden := a.Env[endpointsEnv] != "" || len(a.fromFlags.Endpoints) > 0
	if hasCurrent && !overridden {
		return file.Current
	}
	return a.Endpoints[0]
}
