name: Result of a trial / 试运行结果
description: You have run the trial, the doctor or a rollout against a real DolphinDB. A success helps as much as a failure.
title: "Trial: "
body:
  - type: markdown
    attributes:
      value: |
        English or Chinese is fine. **This issue is public.** `DolphinDB_Evaluation_License_Agreement.pdf` in the vendor's package seems to allow only internal evaluation. Sharing a report, logs or timings may need the vendor's consent. Never attach a licence.
        可以使用中文。**此问题是公开的。** 厂商安装包中的 `DolphinDB_Evaluation_License_Agreement.pdf` 似乎只允许内部评估。分享报告、日志或耗时数据可能需要厂商同意。切勿上传许可证。
  - type: textarea
    id: result
    attributes:
      label: Grayfin's own verdicts and codes / Grayfin 自己的结论和错误码
      description: The command, its exit code, the names of the parts that were shown or failed, and codes such as GF0505. Leave out DolphinDB's words and timings.
    validations:
      required: true
  - type: input
    id: grayfin
    attributes:
      label: Output of `grayfin --version`
    validations:
      required: true
  - type: input
    id: packages
    attributes:
      label: DolphinDB packages, old and new / 新旧安装包
    validations:
      required: true
  - type: input
    id: system
    attributes:
      label: Operating system and processor / 操作系统和处理器
  - type: textarea
    id: replication
    attributes:
      label: If you replicate, does `lastFinishedTaskId` lag on a master without writes? / 如使用集群间复制，主集群无写入时该值是否滞后？
      description: >-
        Wait until the master has had no writes for two minutes, and the standby has no open task. On the master's leading
        controller, read `lastFinishedTaskId` of `getRecentSlaveReplicationInfo()` and the highest `taskId` of
        `getMasterReplicationStatus()`. Give both numbers and the DolphinDB version.
  - type: textarea
    id: files
    attributes:
      label: Files, optional / 文件（可选）
      description: Only if the vendor allows it, attach `grayfin-trial.json` or the file of `grayfin-agent doctor --report`, and say so. Read it first.
