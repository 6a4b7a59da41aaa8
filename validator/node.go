package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cometbft/cometbft/consensus"
	cmtnode "github.com/cometbft/cometbft/node"
	"github.com/ethereum/go-ethereum/common"
)

const (
	followerTimeout = 30 * time.Second
	readDelay       = 3 * time.Second
	syncTimeout     = 90 * time.Second
	allRounds       = math.MaxInt32
)

var errRestart = errors.New("the node must restart")

// instruction is one line of standard input, with which the supervisor reports what the other sites have answered.
type instruction struct {
	Peers    []peer // The sites that have answered.
	Others   int    // The number of other sites that may run a node.
	Restored bool   // Whether the node's directory is known to be a copy.
}

// witnessQuorum is the number of answers among which an honest site knows of every decided block, although this one has
// forgotten its own votes. With up to four sites, those are all others.
func (in instruction) witnessQuorum() int { return min(in.Others, 2*(in.Others+1)/3+1) }

// node decides when this site takes part in consensus. Until then, it answers JSON-RPC requests, and after readDelay,
// it also exchanges decided blocks with any peer, without its key.
type node struct {
	app          *app
	comet        *cmtnode.Node
	consensus    *consensus.State
	signer       *signer
	witness      witness
	account      common.Address
	identity     []byte
	isStarted    atomic.Bool
	isReading    atomic.Bool // Whether it has started without its key, because too few peers have answered.
	stall        stall
	waitingSince time.Time // For the start, and after it for a block.
	waitingAt    *tip
}

func (n *node) isSyncing() bool { return !n.isStarted.Load() || n.comet.ConsensusReactor().WaitSync() }

func (n *node) isSigning() bool {
	return !n.isSyncing() && !n.isReading.Load() && !n.signer.isRecovering
}

func (n *node) follow(ctx context.Context, in instruction) error {
	proven, tip := n.signer.lastProven(n.comet.GenesisDoc().ChainID, in.Peers), n.app.tip.Load()
	if last, _ := n.signer.lastSigned(); !n.signer.isRecovering && proven.isAfter(last) {
		check(os.Remove(n.signer.stateFile))
		return fmt.Errorf("%w, because its signing state is outdated", errRestart)
	}
	if n.app.peers.set(in.Peers); tip != n.waitingAt {
		n.waitingAt, n.waitingSince = tip, time.Now()
	}
	runnable, _ := n.app.pool.take(tip.nextTime())
	n.stall.update(tip, len(runnable) > 0, time.Now())
	hasQuorum := len(in.Peers) >= answersNeeded(tip.sites, n.signer.publicKey(), in, followerTimeout)
	switch waited := time.Since(n.waitingSince); {
	case !n.isStarted.Load():
		if len(in.Peers) >= answersNeeded(tip.sites, n.signer.publicKey(), in, waited) {
			return n.start(ctx)
		}
		if !hasQuorum && len(in.Peers) > 0 && waited > readDelay {
			n.isReading.Store(true)
			n.consensus.SetPrivValidator(unusedKey())
			return n.start(ctx)
		}
	case n.isReading.Load() && hasQuorum: // Only a new start asks all peers for this key's latest vote again.
		return fmt.Errorf("%w, because enough sites have answered", errRestart)
	case n.comet.ConsensusReactor().WaitSync():
		// A peer that claims blocks which do not exist can hold CometBFT for hours, but only for 30 s after a restart.
		if waited > syncTimeout && len(in.Peers) > 0 {
			return fmt.Errorf("%w, because it receives no blocks", errRestart)
		}
	case n.signer.isRecovering:
		open := n.consensus.GetRoundState() // Its validators lag one block behind those of the contract.
		if height, round, ok := recoveryPoint(open.Height-1, open.Validators.Size(), proven, in); ok {
			n.signer.resumeAfter(height, round)
			return fmt.Errorf("%w, because it has recovered", errRestart)
		}
	}
	return nil
}

// answersNeeded returns how many peers must have had the chance to show a later vote before the node starts. Several
// validators need as many for a block anyway. A single one could fork the chain alone, so it waits for all if it can.
func answersNeeded(sites []site, key common.Hash, in instruction, waited time.Duration) int {
	validators := validatorKeys(sites)
	hasFollowers := slices.ContainsFunc(sites, func(s site) bool { return !s.Validates && s.Key != common.Hash{} })
	switch isSingle := slices.Equal(validators, []common.Hash{key}); {
	case isSingle && (in.Restored || hasFollowers && waited < followerTimeout):
		return in.Others
	case isSingle && !hasFollowers:
		return 0
	case in.Restored:
		return in.witnessQuorum()
	}
	return min(in.Others, max(1, 2*len(validators)/3))
}

// recoveryPoint returns the last round in which the key may have signed, once the node can tell.
func recoveryPoint(height int64, validators int, proven proof, in instruction) (int64, int32, bool) {
	peersAhead := 0
	for _, peer := range in.Peers {
		if peer.Height > height {
			peersAhead++
		}
	}
	switch {
	case len(in.Peers) < in.witnessQuorum() || proven.Height > height+1 || 3*peersAhead > len(in.Peers):
		return 0, 0, false
	case proven.Height <= height:
		return height, allRounds, true
	}
	// The key has voted on the open block. Other validators decide it first. A single one may abandon it instead.
	return proven.Height, proven.Round + 1, validators == 1 && !proven.commitsToBlock
}

func (n *node) start(ctx context.Context) error {
	last, hasSignature := n.signer.lastSigned()
	if err := n.comet.Start(); err != nil {
		return err
	}
	if !n.isReading.Load() && !hasSignature && last.Height > 0 && last.Round != allRounds {
		must(n.consensus.AddVote(n.signer.skipRound(n.comet.GenesisDoc().ChainID, last), ""))
	}
	n.isStarted.Store(true)
	n.waitingSince = time.Now()
	go n.keepConnected()
	go n.offerWaiting()
	go func() { // After a failure, CometBFT only stops its consensus, and the node would keep serving old data.
		if n.consensus.Wait(); ctx.Err() == nil {
			check(errors.New("consensus has stopped"))
		}
	}()
	return nil
}
