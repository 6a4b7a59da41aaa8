package main

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/cometbft/cometbft/config"
	"github.com/cometbft/cometbft/crypto/ed25519"
	"github.com/cometbft/cometbft/libs/tempfile"
	"github.com/cometbft/cometbft/privval"
	cmtproto "github.com/cometbft/cometbft/proto/tendermint/types"
	"github.com/cometbft/cometbft/types"
	"github.com/ethereum/go-ethereum/common"
)

// signer owns the node's key and the file with its last signature, which keeps CometBFT from signing twice. A restored
// copy of that file would not. So the node asks its peers for its own latest vote before it signs anything, and deletes
// a file that lacks that vote. Without the file, the node is recovering: it follows the chain and signs nothing.
type signer struct {
	keyFile, stateFile string
	key                ed25519.PrivKey
	isRecovering       bool
}

func openSigner(cfg *config.Config) *signer {
	s := &signer{keyFile: cfg.PrivValidatorKeyFile(), stateFile: cfg.PrivValidatorStateFile()}
	check(os.MkdirAll(filepath.Dir(s.keyFile), 0o700))
	check(os.MkdirAll(filepath.Dir(s.stateFile), 0o700))
	if isMissing(s.keyFile) {
		privval.GenFilePV(s.keyFile, s.stateFile).Save()
	}
	s.key = privval.LoadFilePVEmptyState(s.keyFile, s.stateFile).Key.PrivKey.(ed25519.PrivKey)
	s.isRecovering = isMissing(s.stateFile)
	return s
}

func isMissing(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}

func (s *signer) publicKey() common.Hash { return common.Hash(s.key.PubKey().Bytes()) }

// resumeAfter ends the recovery. The key signs nothing more up to and including this round.
func (s *signer) resumeAfter(height int64, round int32) {
	check(tempfile.WriteFileAtomic(s.stateFile, must(json.Marshal(position{height, round, 3})), 0o600))
}

// unusedKey returns a key that no validator has, so CometBFT never signs with it.
func unusedKey() types.PrivValidator { return privval.GenFilePV("", "") }

func (s *signer) forComet() types.PrivValidator {
	if s.isRecovering {
		return unusedKey()
	}
	return privval.LoadFilePV(s.keyFile, s.stateFile)
}

// lastSigned reads the file, which CometBFT writes before it sends a vote. After resumeAfter, it has no signature.
func (s *signer) lastSigned() (last position, hasSignature bool) {
	var state struct {
		position
		Signature []byte
	}
	if content, err := os.ReadFile(s.stateFile); !errors.Is(err, fs.ErrNotExist) {
		check(json.Unmarshal(must(content, err), &state))
	}
	return state.position, state.Signature != nil
}

// skipRound returns the vote with which a single validator leaves the round that resumeAfter has reserved for it.
func (s *signer) skipRound(chainID string, at position) *types.Vote {
	vote := &types.Vote{
		Type: cmtproto.PrecommitType, Height: at.Height, Round: at.Round, Timestamp: genesisTime,
		ValidatorAddress: s.key.PubKey().Address(),
	}
	vote.Signature = must(s.key.Sign(types.VoteSignBytes(chainID, vote.ToProto())))
	return vote
}

// proof describes a vote that a peer has shown.
type proof struct {
	position
	commitsToBlock bool
}

// lastProven returns the latest of the peers' votes that this key has really signed, so no peer can silence the node.
func (s *signer) lastProven(chainID string, peers []peer) (last proof) {
	for _, peer := range peers {
		var encoded cmtproto.Vote
		if encoded.Unmarshal(peer.Vote) != nil {
			continue
		}
		vote, err := types.VoteFromProto(&encoded)
		if err == nil && vote.ValidateBasic() == nil && vote.Verify(chainID, s.key.PubKey()) == nil &&
			positionOf(vote).isAfter(last.position) {
			last = proof{positionOf(vote), vote.Type == cmtproto.PrecommitType && !vote.BlockID.IsZero()}
		}
	}
	return last
}
