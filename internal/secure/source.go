package secure

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/loglimit"
	"github.com/kvd-io/kvd/internal/shell"
)

// Nodes reload their certificates at different times, so each change must be compatible with the previous files.
// Replacing CA A with CA B takes three steps, and each must reach all nodes before the next begins:
//
//  1. Trust A and B, and keep the certificate signed by A.
//  2. Switch to a certificate signed by B.
//  3. Trust only B.
//
// If an operator skips a step on a running node, checkMutualTrust rejects the new files, and the node keeps the old ones.
// That check does not apply once the old certificate has expired.

const (
	// reloadInterval is how often a Source checks for new certificates. It compares the contents of files, because file
	// notifications miss changes of mounted Kubernetes secrets.
	reloadInterval = 10 * time.Second
	// expiryWarning is how long before expiry a certificate triggers a warning. Short-lived certificates trigger it in the
	// last third of their lifetime.
	expiryWarning = 30 * 24 * time.Hour
	// reminderInterval is how often a persistent warning is logged again.
	reminderInterval = 24 * time.Hour
)

// WarningMessage is the log message for the result of Source.Warning, which is its only attribute.
const WarningMessage = "certificates need attention"

// Config describes the certificates of a Source.
type Config struct {
	// Read returns the certificates. See DirReader and ca.ClusterKeyIssuer.
	Read func() (Files, error)
	// Node is the name of the node that uses the certificates, and must match its certificate. It is empty for a client, whose
	// certificate is optional.
	Node string
	// WallClock returns the current time. It defaults to time.Now.
	WallClock func() time.Time
	// Logger receives changes and warnings. If it is nil, they are discarded.
	Logger *slog.Logger
}

// Source holds the certificates of a node or client, and reloads them for new connections without a restart. Existing
// connections fail if their peer's CA is no longer trusted; see RawConn.
type Source struct {
	cfg     Config
	current atomic.Pointer[credentials]

	mu          sync.Mutex       // guards the fields below, and serializes reloads
	rejectedErr error            // why the latest certificates were rejected, or nil
	lastWarning string           // last logged warning
	reminders   loglimit.Limiter // limits how often lastWarning is logged

	stop chan struct{}
	done chan struct{}
}

// Open returns a Source, which has to be closed. The certificates must belong together. Expired ones, and those that are not
// valid yet, are accepted with a warning, because the clock may be wrong and corrected soon.
func Open(cfg Config) (*Source, error) {
	if cfg.Read == nil {
		return nil, errors.New("secure: Config.Read is missing")
	}
	if cfg.WallClock == nil {
		cfg.WallClock = time.Now
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}

	s := &Source{cfg: cfg, stop: make(chan struct{}), done: make(chan struct{})}
	if err := s.Reload(); err != nil {
		return nil, err
	}
	go s.reloadLoop()
	return s, nil
}

// Close stops reloading certificates. Connections remain open.
func (s *Source) Close() {
	close(s.stop)
	<-s.done
}

func (s *Source) reloadLoop() {
	defer close(s.done)
	ticker := time.NewTicker(reloadInterval)
	defer ticker.Stop()
	for {
		select {
		case <-s.stop:
			return
		case <-ticker.C:
			_ = s.Reload() // the error is logged, and returned by Warning
		}
	}
}

// Reload reloads the certificates now. If the new ones are invalid, the old ones remain in use, and the error says why.
func (s *Source) Reload() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	prev := s.current.Load()
	next, err := s.read(prev)
	s.rejectedErr = err
	if err != nil {
		// On the first load, there are no certificates to keep, and Open fails.
		if prev != nil {
			s.logWarning()
		}
		return err
	}

	if next != prev {
		s.replace(prev, next)
	}
	s.logWarning()
	return nil
}

// replace makes next the current certificates. prev is nil on the first load. mu must be held.
func (s *Source) replace(prev, next *credentials) {
	s.current.Store(next)
	if prev == nil {
		return
	}

	if !bytes.Equal(prev.files.CA, next.files.CA) {
		caChanges.Add(1) // open connections verify their peers again
	}
	s.cfg.Logger.Info("reloaded certificates", "from", next.files.Location)
}

// read returns the current certificates, or prev if they have not changed.
func (s *Source) read(prev *credentials) (*credentials, error) {
	files, err := s.cfg.Read()
	if err != nil {
		return nil, fmt.Errorf("read certificates: %w", err)
	}
	if prev != nil && prev.files.equal(files) {
		return prev, nil
	}

	now := s.cfg.WallClock()
	next, err := parseFiles(files, now)
	if err == nil {
		err = s.checkReplacement(prev, next, now)
	}
	if err != nil {
		return nil, fmt.Errorf("certificates in %s: %w", files.Location, err)
	}
	return next, nil
}

// checkReplacement returns an error if next must not replace prev, which is nil on the first load.
func (s *Source) checkReplacement(prev, next *credentials, now time.Time) error {
	node := s.cfg.Node
	hadCertificate := prev != nil && prev.ownCertificate != nil
	needsCertificate := node != "" || hadCertificate

	switch {
	case needsCertificate && next.ownCertificate == nil:
		return errors.New(CertificateFile + " and " + KeyFile + " are missing" + oneDirHint)
	case node != "" && next.owner.Node != node:
		return fmt.Errorf("%s was issued to %v, but this is node %s: create a certificate with `%s HOST`",
			CertificateFile, next.owner, node, shell.Command("kvctl cert create-node", node))
	case prev != nil && prev.checkExpiry(now) == nil:
		// Working certificates may be replaced only by working ones.
		if err := next.checkExpiry(now); err != nil || node == "" {
			return err
		}
		return prev.checkMutualTrust(next, now)
	}
	return nil
}

// checkMutualTrust returns an error if nodes with the certificates in s and next would reject each other. After such a
// change, a node would be isolated, because most others still have the old certificates.
func (s *credentials) checkMutualTrust(next *credentials, now time.Time) error {
	_, oldErr := next.verifyChain(s.chain, now)
	_, newErr := s.verifyChain(next.chain, now)
	if oldErr == nil && newErr == nil {
		return nil
	}

	const defaultHint = "first make all nodes trust both the old and the new CA or cluster key " +
		"('kvctl cert create-ca --help', 'kvctl cert create-key --help'), or restart this node if the others have already switched"
	return errors.New("this node and its peers would reject each other: " + cmp.Or(next.files.Hint, defaultHint))
}

// Warning returns a certificate problem that an operator should fix, or nil.
func (s *Source) Warning() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.warning()
}

func (s *Source) warning() error {
	now := s.cfg.WallClock()
	current := s.current.Load()
	if s.rejectedErr != nil {
		return fmt.Errorf("rejected the new certificates and kept the old ones: %w", s.rejectedErr)
	}

	for _, cert := range current.pathAt(now) {
		remaining := cert.NotAfter.Sub(now)
		lifetime := cert.NotAfter.Sub(cert.NotBefore)
		if remaining < min(expiryWarning, lifetime/3) {
			subject, hint := current.describe(cert)
			if err := checkNotExpired(cert, subject, hint, now); err != nil {
				return err
			}
			return fmt.Errorf("%s expires on %s: %s", subject, clockText(cert.NotAfter), hint)
		}
	}
	return nil
}

// logWarning logs the current warning if it is new, or was logged long ago.
func (s *Source) logWarning() {
	err := s.warning()
	if err == nil {
		s.lastWarning = ""
		return
	}

	now := s.cfg.WallClock()
	// Strip the current time, which would make the same warning look new.
	text := strings.ReplaceAll(err.Error(), clockText(now), "")
	if text != s.lastWarning {
		s.lastWarning = text
		s.reminders.Reset()
	}
	if _, ok := s.reminders.Allow(now, reminderInterval); ok {
		s.cfg.Logger.Warn(WarningMessage, "error", err)
	}
}

// Certificate returns this end's certificate, or nil if there is none. The pointer changes when the files have changed.
func (s *Source) Certificate() *tls.Certificate { return s.current.Load().ownCertificate }

// Expires returns the earliest expiry in the chain of this end's certificate, or the zero time if there is none.
func (s *Source) Expires() time.Time {
	if current := s.current.Load(); current.ownCertificate != nil {
		return current.pathAt(s.cfg.WallClock())[0].NotAfter
	}
	return time.Time{}
}
